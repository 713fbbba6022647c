//! Tests of the changes to a program's types that are refused, and of those that are not.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};

use super::{CommandLayout, LayoutFile, Order};

fn layout<C: DeserializeOwned>() -> CommandLayout {
    CommandLayout::of::<C, ()>(Order::Significant)
}

/// Returns whether a program with the commands `New` is refused after one with `Old`.
fn is_refused<Old: DeserializeOwned, New: DeserializeOwned>() -> bool {
    let is_refused = layout::<New>().check(&layout::<Old>()).is_err();
    assert_eq!(is_refused, layout::<Old>().check(&layout::<New>()).is_err(), "in reverse");
    is_refused
}

macro_rules! types {
    ($($item:item)*) => {$(
        #[derive(Deserialize)]
        #[allow(dead_code, reason = "only the declaration matters")]
        $item
    )*};
}

types! {
    struct Transfer { from: String, to: String }
    struct Swapped { to: String, from: String }
    struct Renamed { source: String, target: String }
    struct Aliased { #[serde(alias = "from", alias = "a")] source: String, to: String }
    struct Wrapped(Transfer);

    enum Payment { Deposit(u64), Withdraw(u64) }
    enum Reversed { Withdraw(u64), Deposit(u64) }
    enum Inserted { Deposit(u64), Refund(u64), Withdraw(u64) }
    enum Appended { Deposit(u128), Withdraw(u64), Refund { id: u64 } }
    enum Retired { #[serde(skip)] Deposit(u64), Withdraw(u64) }

    enum Tree<T> { Branch(Box<Self>, Vec<Self>), Leaf { depth: u8, value: T } }
    enum Twins<A, B> { First { value: A }, Second { value: B } }

    /// Accepts none of the samples.
    #[serde(try_from = "String")]
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    struct Code;
    struct Coded<T> { code: Code, value: T }
}

impl TryFrom<String> for Code {
    type Error = &'static str;

    fn try_from(_: String) -> Result<Self, Self::Error> {
        Err("it is no code")
    }
}

/// Accepts one sample, and panics on the others.
struct Date;

impl<'de> Deserialize<'de> for Date {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        assert_eq!(String::deserialize(deserializer)?, "2001-01-01");
        Ok(Self)
    }
}

#[test]
fn a_name_at_another_position_is_refused() {
    assert!(is_refused::<Transfer, Swapped>());
    assert!(is_refused::<Aliased, Swapped>());
    assert!(is_refused::<Payment, Reversed>());
    assert!(is_refused::<Payment, Inserted>());
    assert!(is_refused::<Payment, Retired>());
    assert!(is_refused::<(u32, u64), (u64, u32)>());

    let error = layout::<Swapped>().check(&layout::<Transfer>()).unwrap_err().to_string();
    assert!(error.contains("reordered `to` of `Swapped`"), "{error}");
}

#[test]
fn a_number_of_a_command_may_only_be_widened() {
    assert!(is_refused::<Twins<u32, u8>, Twins<i32, u8>>());
    assert!(is_refused::<Vec<u8>, Vec<u16>>());
    assert!(is_refused::<Option<f32>, Option<f64>>());
    assert!(!is_refused::<Twins<u16, i32>, Twins<u64, i64>>());

    let replying = CommandLayout::of::<(), u32>(Order::Significant);
    assert_eq!(CommandLayout::of::<(), i32>(Order::Significant).check(&replying), Ok(()));
}

#[test]
fn renames_aliases_newtypes_and_additions_at_the_end_are_accepted() {
    assert!(!is_refused::<Transfer, Renamed>());
    assert!(!is_refused::<Transfer, Aliased>());
    assert!(!is_refused::<Transfer, Wrapped>());
    assert!(!is_refused::<Payment, Appended>());
    assert!(!is_refused::<Tree<Transfer>, Tree<Renamed>>());
}

#[test]
fn a_reordered_type_is_found_wherever_it_is() {
    macro_rules! check {
        ($($outer:ty;)*) => {$({
            type Outer<T> = $outer;
            assert!(is_refused::<Outer<Transfer>, Outer<Swapped>>(), "{}", stringify!($outer));
            assert!(!is_refused::<Outer<Transfer>, Outer<Transfer>>(), "{}", stringify!($outer));
        })*};
    }

    check! {
        Vec<Option<Box<T>>>;
        Result<u8, T>;
        Tree<T>;
        Twins<Payment, T>;
        Coded<T>;
        BTreeMap<Code, T>;
        (std::num::NonZeroU8, std::net::IpAddr, std::time::SystemTime, Tree<u8>, T);
        (Date, String, Date, T);
    }
    assert!(is_refused::<Wrapped, Swapped>());
}

#[test]
fn replies_count_too_and_cbor_may_reorder_what_has_a_name() {
    let replies = CommandLayout::of::<(), Reversed>(Order::Significant);
    assert!(replies.check(&CommandLayout::of::<(), Payment>(Order::Significant)).is_err());

    let cbor = CommandLayout::of::<Swapped, Reversed>(Order::Free);
    assert_eq!(cbor.check(&CommandLayout::of::<Transfer, Payment>(Order::Free)), Ok(()));
}

#[test]
fn a_store_remembers_the_names_from_before_a_rename() {
    let dir = tempfile::tempdir().unwrap();
    for earlier in [layout::<Transfer>(), layout::<Renamed>()] {
        LayoutFile::check(dir.path(), earlier).unwrap().record().unwrap();
    }

    assert!(LayoutFile::check(dir.path(), layout::<Swapped>()).is_err());
    assert!(LayoutFile::check(dir.path(), layout::<Transfer>()).is_ok());
}
