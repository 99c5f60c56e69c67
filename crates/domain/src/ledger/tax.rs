//! Optional policy that treats token balances between members as a currency, and computes a year's taxes on them: zakat
//! (a wealth tax) and a Harberger tax (on self-assessed value).
//!
//! This is an on-demand calculation. It writes nothing, and nothing depends on it.

/// Token balance that is exempt from the zakat wealth tax (its nisab, or threshold).
const ZAKAT_EXEMPT_TOKENS: i128 = 1_000_000;
/// Yearly zakat (wealth tax) rate, in thousandths of the token balance above [`ZAKAT_EXEMPT_TOKENS`].
const ZAKAT_RATE_PERMILLE: i128 = 25;
/// Yearly rate of the Harberger tax (a simulated tax on the value that a member declares for itself), in thousandths.
const HARBERGER_RATE_PERMILLE: i128 = 70;

/// Computes each account's net yearly tax transfer in tokens (negative if it pays), given its balance and self-assessed
/// value. The transfers sum to zero.
///
/// Each account's tax is rounded down and capped at its balance. The revenue is split equally among the accounts with a
/// negative balance, the first of which also gets the remainder. Without such accounts, no tax is collected.
pub fn yearly_tax_transfers(balances_and_declared_values: &[(i64, u64)]) -> Vec<i128> {
    let debtors =
        balances_and_declared_values.iter().filter(|(balance, _)| *balance < 0).count() as i128;
    if debtors == 0 {
        return vec![0; balances_and_declared_values.len()];
    }
    let tax_due = |&(balance, declared_value): &(i64, u64)| {
        let balance = i128::from(balance.max(0));
        ((balance - ZAKAT_EXEMPT_TOKENS).max(0) * ZAKAT_RATE_PERMILLE / 1000
            + i128::from(declared_value) * HARBERGER_RATE_PERMILLE / 1000)
            .min(balance)
    };
    let revenue: i128 = balances_and_declared_values.iter().map(tax_due).sum();
    let mut remainder = revenue % debtors;
    let net_transfer = |it: &(i64, u64)| {
        if it.0 < 0 { revenue / debtors + std::mem::take(&mut remainder) } else { -tax_due(it) }
    };
    balances_and_declared_values.iter().map(net_transfer).collect()
}
