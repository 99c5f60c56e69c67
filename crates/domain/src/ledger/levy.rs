//! An optional policy for those who treat the balances between members as a currency: what a year of zakat and
//! Harberger tax would move. It is a calculation on request. It writes nothing, and nothing depends on it.

/// The balance up to which no zakat is due, in tokens.
const NISAB: i128 = 1_000_000;
/// Yearly rates in thousandths: of the balance above the nisab, and of what a member says its place is worth.
const ZAKAT: i128 = 25;
const HARBERGER: i128 = 70;

/// What each account gains or pays, given its balance and its self-assessment in tokens. The changes sum to zero.
///
/// Dues are rounded down, and nobody pays more than they have. They go in equal parts to those who are in debt, the
/// first of whom gets the remainder; without any, nothing is collected.
pub fn levies(accounts: &[(i64, u64)]) -> Vec<i128> {
    let debtors = accounts.iter().filter(|(balance, _)| *balance < 0).count() as i128;
    if debtors == 0 {
        return vec![0; accounts.len()];
    }
    let due = |&(balance, assessment): &(i64, u64)| {
        let balance = i128::from(balance.max(0));
        ((balance - NISAB).max(0) * ZAKAT / 1000 + i128::from(assessment) * HARBERGER / 1000)
            .min(balance)
    };
    let fund: i128 = accounts.iter().map(due).sum();
    let mut remainder = fund % debtors;
    let change = |it: &(i64, u64)| {
        if it.0 < 0 { fund / debtors + std::mem::take(&mut remainder) } else { -due(it) }
    };
    accounts.iter().map(change).collect()
}
