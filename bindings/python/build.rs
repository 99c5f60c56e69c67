//! Adds the linker arguments that leave Python's symbols undefined; the interpreter resolves them at load time.

fn main() {
    pyo3_build_config::add_extension_module_link_args();
}
