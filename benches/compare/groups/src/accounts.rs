//! The work of all engines: transfers between accounts.

use std::fmt;

use serde::{Deserialize, Serialize};

pub(crate) const CREATE: &str =
    "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER NOT NULL) STRICT";
pub(crate) const INSERT: &str = "INSERT INTO accounts VALUES ($1, $2)";
pub(crate) const TAKE: &str = "UPDATE accounts SET balance = balance - $1 WHERE id = $2";
pub(crate) const GIVE: &str = "UPDATE accounts SET balance = balance + $1 WHERE id = $2";
pub(crate) const SELECT: &str = "SELECT balance FROM accounts ORDER BY id";

/// The number of accounts.
pub(crate) const ACCOUNTS: u32 = 1_000;
/// The first balance of each account.
pub(crate) const DEPOSIT: i64 = 1_000_000_000;

/// The balances, by the number of the account.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Accounts(pub(crate) Vec<i64>);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Transfer {
    pub(crate) from: u32,
    pub(crate) to: u32,
    pub(crate) amount: i64,
}

impl Default for Accounts {
    fn default() -> Self {
        Self(vec![DEPOSIT; ACCOUNTS as usize])
    }
}

impl Accounts {
    /// Makes a transfer, and returns the new balance of the recipient.
    pub(crate) fn apply(&mut self, transfer: &Transfer) -> i64 {
        let Transfer { from, to, amount } = *transfer;
        if let Some(balance) = self.0.get_mut(from as usize) {
            *balance -= amount;
        }

        self.0.get_mut(to as usize).map_or(0, |balance| {
            *balance += amount;
            *balance
        })
    }

    pub(crate) fn total(&self) -> i64 {
        self.0.iter().sum()
    }
}

impl Transfer {
    /// Returns a transfer between two different accounts. The same number is the same transfer.
    pub(crate) fn new(number: u64) -> Self {
        let account = |number: u64| (number % u64::from(ACCOUNTS)) as u32;
        Self {
            from: account(number),
            to: account(number * 7 + 1),
            amount: 1 + account(number) as i64 % 5,
        }
    }
}

impl fmt::Display for Transfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} from account {} to {}", self.amount, self.from, self.to)
    }
}
