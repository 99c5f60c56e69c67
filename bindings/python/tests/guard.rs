//! Tests the panic guard in isolation. The Python tests check that it wraps every call.

#[path = "../src/guard.rs"]
mod guard;

#[test]
fn catch_panic_returns_panic_message() {
    assert_eq!(guard::catch_panic(|| 7), Ok(7));
    assert_eq!(guard::catch_panic::<()>(|| panic!("at once")), Err("at once".to_owned()));
    let number = 7;
    assert_eq!(guard::catch_panic::<()>(|| panic!("the {number}th")), Err("the 7th".to_owned()));
    let non_string_panic = guard::catch_panic::<()>(|| std::panic::panic_any(7));
    assert_eq!(non_string_panic, Err("panic without a message".to_owned()));
}
