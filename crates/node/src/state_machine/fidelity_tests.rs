//! Seeded values of types with every attribute of serde are applied unchanged, or refused.
//!
//! With `#[serde(skip)]` on an earlier variant, postcard once ran `Deposit(100)` as `Withdraw(100)`.
//! The attributes that only concern compilation, such as `bound` and `crate`, are left out.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Debug;

use fastrand::Rng;
use outrigger_replica::StateStore;
use outrigger_wal::{Lsn, Record, RecordFlag};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

use super::context::ReplayEnd;
use super::entry::{self, Head, Stamp};
use super::history::History;
use super::{
    CommandCodec, CommandEncoding, MachineStore, ReplyId, StateMachine, WriteName, WriteReply,
};

const SEEDS: u64 = 300;

macro_rules! types {
    ($($item:item)*) => {$(
        #[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
        $item
    )*};
}

types! {
    #[serde(rename = "Other", rename_all = "camelCase", deny_unknown_fields)]
    struct Plain { #[serde(rename = "n", alias = "m")] some_number: u32, some_set: HashSet<u8>, real: f64 }
    #[serde(rename_all_fields = "UPPERCASE")]
    enum SkipsVariant { #[serde(skip)] Local, Deposit { amount: u32 }, Withdraw { amount: u32 } }
    enum OneWay { #[serde(skip_serializing)] Old(u32), #[serde(skip_deserializing)] New(u32), Both(u32), Last(u32) }
    struct SkipsIf { #[serde(default, skip_serializing_if = "is_zero")] flags: u32, key: String, value: String }
    struct WrongDefault { #[serde(default = "seven", skip_serializing_if = "is_zero")] number: u32 }
    struct Unread { #[serde(skip_deserializing)] first: u32, second: u32 }
    struct Flat { number: u32, #[serde(flatten)] rest: BTreeMap<String, Option<u32>> }
    #[serde(tag = "type")]
    enum Internal { Unit, Fields { number: u32 } }
    #[serde(tag = "type", content = "data")]
    enum Adjacent { Number(u32), Nested(Option<Option<u32>>), #[serde(other)] Unknown }
    #[serde(untagged)]
    enum Untagged { Small(u8), Large(u32), Text(String), Twin(String) }
    enum PartlyUntagged { Named(u32), #[serde(untagged)] Bare(String) }
    #[serde(transparent)]
    struct Transparent(Option<()>);
    #[serde(from = "u8", into = "u32")]
    struct Lossy(u32);
    #[serde(try_from = "u32", into = "u32")]
    struct Even(u32);
    struct With { #[serde(serialize_with = "write_doubled", deserialize_with = "read_capped")] number: u32 }
    #[serde(default)]
    #[derive(Default)]
    struct Crossed { #[serde(rename(serialize = "a", deserialize = "b"))] left: u32, #[serde(rename(serialize = "b", deserialize = "a"))] right: u32 }
}

const fn is_zero(number: &u32) -> bool {
    *number == 0
}

const fn seven() -> u32 {
    7
}

fn write_doubled<S: Serializer>(number: &u32, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u32(number * 2)
}

fn read_capped<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    Ok((u32::deserialize(deserializer)? / 2).min(100))
}

impl From<u8> for Lossy {
    fn from(number: u8) -> Self {
        Self((number % 64).into())
    }
}

impl From<Lossy> for u32 {
    fn from(Lossy(number): Lossy) -> Self {
        number
    }
}

impl TryFrom<u32> for Even {
    type Error = &'static str;

    fn try_from(number: u32) -> Result<Self, Self::Error> {
        number.is_multiple_of(2).then_some(Self(number)).ok_or("it is odd")
    }
}

impl From<Even> for u32 {
    fn from(Even(number): Even) -> Self {
        number
    }
}

/// Small numbers and short strings are the ones that are mistaken for lengths and tags.
fn number(rng: &mut Rng) -> u32 {
    let limit = [1, 4, 128, 100_000][rng.usize(..4)];
    rng.u32(..limit)
}

fn text(rng: &mut Rng) -> String {
    (0..rng.usize(..5)).map(|_| char::from(rng.u8(..5))).collect()
}

fn pick<T, const N: usize>(values: [T; N], rng: &mut Rng) -> T {
    values.into_iter().nth(rng.usize(..N)).unwrap()
}

/// Writes each value as a command, and returns it as the reply of a write that is then repeated.
/// Returns how many values postcard and CBOR have refused.
fn check<T: Clone + PartialEq + Debug + Serialize + DeserializeOwned>(
    draw: impl Fn(&mut Rng) -> T,
) -> [u64; 2] {
    [CommandEncoding::Postcard, CommandEncoding::Cbor].map(|encoding| {
        let codec = CommandCodec::<T, T>::new(encoding);
        let replies = CommandCodec::<(), T>::new(encoding);
        let mut refused = 0;

        for seed in 0..SEEDS {
            let value = draw(&mut Rng::with_seed(seed));
            match codec.command.encode(&value) {
                Ok(bytes) => {
                    let (_, applied) = entry::decode(&codec, &record(encoding, &bytes)).unwrap();
                    assert_eq!(applied, value, "seed {seed} in {encoding}");
                }
                Err(_) => refused += 1,
            }

            let mut history = History::default();
            let write = record(encoding, &replies.command.encode(&()).unwrap());
            let mut apply =
                || history.apply(&replies, &write, &ReplayEnd::default(), |()| Ok(value.clone()));
            apply().unwrap();
            if let (_, WriteReply::Reply(repeated)) = apply().unwrap() {
                assert_eq!(repeated, value, "the reply of seed {seed} in {encoding}");
            }
        }
        refused
    })
}

fn record(encoding: CommandEncoding, command: &[u8]) -> Record {
    let name = Some(WriteName { session: 7, sequence: 1 });
    let head = Head { reply: ReplyId::default(), name, stamp: Stamp::default() };
    let body = entry::encode(encoding, &head, command).unwrap().into();
    Record { lsn: Lsn(10), end: Lsn(20), flag: RecordFlag::Record, body }
}

#[test]
fn a_value_that_both_encodings_carry_is_never_refused() {
    let plain = |rng: &mut Rng| Plain {
        some_number: number(rng),
        some_set: (0..rng.usize(..20)).map(|_| rng.u8(..)).collect(),
        real: pick([rng.f64(), -0.0, f64::INFINITY, 1.0], rng),
    };
    assert_eq!(check(plain), [0, 0]);
    assert_eq!(check(|rng| (text(rng), vec![rng.u8(..); rng.usize(..99)], rng.i128(..))), [0, 0]);
    assert_eq!(check(|_| std::borrow::Cow::Borrowed("borrowed")), [0, 0]);
    assert_eq!(check(|rng| Even(number(rng) * 2)), [0, 0]);
}

#[test]
fn bytes_that_a_program_builds_from_other_elements_are_not_copied_from_the_encoding() {
    struct Narrowing;

    impl<'de> serde::de::Visitor<'de> for Narrowing {
        type Value = Vec<u8>;

        fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            formatter.write_str("small numbers")
        }

        fn visit_seq<A: serde::de::SeqAccess<'de>>(self, mut all: A) -> Result<Vec<u8>, A::Error> {
            let numbers = std::iter::from_fn(|| all.next_element::<i32>().transpose());
            numbers.map(|number| Ok(u8::try_from(number?).unwrap())).collect()
        }
    }

    fn read<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        deserializer.deserialize_seq(Narrowing)
    }

    fn write<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(bytes.iter().copied().map(i32::from))
    }

    types! { struct Wide(#[serde(serialize_with = "write", deserialize_with = "read")] Vec<u8>); }
    assert_eq!(check(|rng| Wide(vec![rng.u8(..); rng.usize(..9)])), [0, 0]);
}

#[test]
fn a_value_that_needs_names_is_carried_by_cbor_and_never_altered_by_postcard() {
    let refusals = [
        check(|rng| {
            let amount = number(rng);
            pick([SkipsVariant::Deposit { amount }, SkipsVariant::Withdraw { amount }], rng)
        }),
        check(|rng| SkipsIf { flags: number(rng), key: text(rng), value: text(rng) }),
        check(|rng| Flat { number: number(rng), rest: [(text(rng), Some(number(rng)))].into() }),
        check(|rng| pick([Internal::Unit, Internal::Fields { number: number(rng) }], rng)),
        check(|rng| {
            pick([PartlyUntagged::Named(number(rng)), PartlyUntagged::Bare(text(rng))], rng)
        }),
        check(|rng| json!({ text(rng): [number(rng), null, rng.f64(), -1] })),
    ];
    assert!(refusals.iter().all(|[postcard, cbor]| *postcard > 0 && *cbor == 0), "{refusals:?}");
}

#[test]
fn a_value_that_an_encoding_would_alter_is_refused() {
    let refusals = [
        check(|rng| pick([SkipsVariant::Local, SkipsVariant::Deposit { amount: 1 }], rng)),
        check(|rng| pick([OneWay::Old, OneWay::New, OneWay::Both, OneWay::Last], rng)(number(rng))),
        check(|rng| WrongDefault { number: number(rng) }),
        check(|rng| Unread { first: number(rng), second: number(rng) }),
        check(|rng| {
            let nested = Adjacent::Nested(pick([None, Some(None), Some(Some(1))], rng));
            pick([Adjacent::Number(number(rng)), nested, Adjacent::Unknown], rng)
        }),
        check(|rng| {
            let numbers = [Untagged::Small(rng.u8(..)), Untagged::Large(number(rng))];
            pick([pick(numbers, rng), Untagged::Text(text(rng)), Untagged::Twin(text(rng))], rng)
        }),
        check(|rng| vec![Transparent(rng.bool().then_some(()))]),
        check(|rng| rng.bool().then_some(Value::Null)),
        check(|rng| Lossy(number(rng))),
        check(|rng| Even(number(rng))),
        check(|rng| With { number: number(rng) }),
        check(|rng| Crossed { left: number(rng), right: number(rng) }),
    ];
    assert!(refusals.iter().all(|[_, cbor]| *cbor > 0), "{refusals:?}");
}

#[derive(Clone, Default, Serialize, Deserialize)]
enum Filter {
    #[default]
    All,
    Not(Box<Self>),
}

fn nested(levels: usize) -> Filter {
    (0..levels).fold(Filter::All, |inner, _| Filter::Not(Box::new(inner)))
}

#[test]
fn no_depth_overflows_the_stack_of_a_writer_a_primary_or_a_snapshot() {
    #[derive(Serialize, Deserialize)]
    struct Endless(Option<Box<Self>>);

    let postcard = CommandCodec::<Filter, ()>::new(CommandEncoding::Postcard);
    assert!(postcard.copy_through_log(&nested(256)).is_ok());

    let deep = nested(1_000_000);
    for encoding in [CommandEncoding::Postcard, CommandEncoding::Cbor] {
        let refusal = CommandCodec::<Filter, ()>::new(encoding).copy_through_log(&deep).err();
        assert!(refusal.unwrap().to_string().contains("nested too deeply"));
    }
    assert!(super::copy_through_snapshot(&deep).is_err());
    super::depth::drop_deep(Box::new(deep));

    // Bytes from a peer. In CBOR, this type recurses without reading any.
    assert!(postcard.command.decode(&[vec![1; 1_000_000], vec![0]].concat()).is_err());
    assert!(CommandCodec::<Endless, ()>::new(CommandEncoding::Cbor).command.decode(&[1]).is_err());
}

#[test]
fn a_filled_field_is_not_dropped_inside_flatten_tag_or_untagged() {
    macro_rules! check {
        ($value:expr, $($outer:tt)*) => {{
            types! {
                #[derive(Default)] struct Old { mail: Option<String> }
                #[derive(Default)] struct Renamed { email: Option<String> }
                #[derive(Default)] struct Aliased { #[serde(alias = "mail")] email: Option<String> }
            }
            #[derive(Clone, Serialize, Deserialize)]
            $($outer)*

            impl<T: Default> Default for Outer<T> {
                fn default() -> Self {
                    $value(T::default())
                }
            }
            impl<T: Clone + Default + Serialize + DeserializeOwned + Send + Sync + 'static> StateMachine for Outer<T> {
                type Command = ();
                type Reply = ();
                fn apply(&mut self, (): ()) {}
            }

            for mail in [None, Some("a@example.com".to_owned())] {
                let dir = tempfile::tempdir().unwrap();
                let file = dir.path().join("state");
                let is_filled = mail.is_some();
                ciborium::into_writer(&$value(Old { mail }), std::fs::File::create(&file).unwrap()).unwrap();

                let store = dir.path().join("store");
                let imported = MachineStore::<Outer<Renamed>>::import(&file, &store, Lsn(1));
                assert_eq!(imported.is_err(), is_filled);
                MachineStore::<Outer<Old>>::import(&file, &store, Lsn(1)).unwrap();

                let refusal = MachineStore::<Outer<Renamed>>::open(&store).err();
                assert_eq!(refusal.is_some_and(|error| error.to_string().contains("`mail`")), is_filled);
                assert_eq!(MachineStore::<Outer<Aliased>>::open(&store).unwrap().applied(), Lsn(1));
            }
        }};
    }

    check!(
        (|inner| Outer { inner }),
        struct Outer<T> {
            #[serde(flatten)]
            inner: T,
        }
    );
    check!(
        Outer::Person,
        #[serde(tag = "type")]
        enum Outer<T> {
            Person(T),
        }
    );
    check!(
        Outer::Person,
        #[serde(untagged)]
        enum Outer<T> {
            Person(T),
        }
    );
}
