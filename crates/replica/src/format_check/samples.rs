//! Generates sample values of any type that derives `Deserialize`, covering every variant of every
//! nested enum.
//!
//! As in the crate `serde-reflection`, a deserializer invents whatever the type asks for, so no
//! field or variant can be forgotten. Each `Option` is `Some`, and each list has one item. Numbers
//! and strings are derived from their field names, so swapping two fields changes the bytes even in
//! a format that does not store names.

use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use outrigger_net::internals::FieldWriter;
use outrigger_net::{
    AcceptedDataLoss, ConfigVersion, MinInSync, ReplicaInfo, ReplicaKind, ShardConfig,
};
use outrigger_wal::{Epoch, InstanceId, Lsn};
use serde::Deserializer;
use serde::de::value::{Error, StrDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor,
};

/// Values with their labels.
pub type Samples<T> = Vec<(String, T)>;

/// The label of the sample in which each enum has its first variant.
pub(super) const BASE: &str = "base";

type Names = &'static [&'static str];
/// The variants that differ from the first, by the type of their enum.
type Choices = BTreeMap<&'static str, &'static str>;

/// Returns values that together have every variant.
pub fn samples<T: DeserializeOwned>() -> Samples<T> {
    let mut sampler = Sampler::default();
    sampler.pending.push_back((BASE.to_owned(), Choices::new()));

    let mut samples = Vec::new();
    while let Some((label, choices)) = sampler.pending.pop_front() {
        sampler.choices = choices;
        sampler.wanted = type_name::<T>();
        match T::deserialize(&mut sampler) {
            Ok(value) => samples.push((label, value)),
            Err(error) => panic!("{} refuses {:?}: {error}", type_name::<T>(), sampler.path),
        }
    }
    samples
}

/// Returns one value, which differs from those with other names.
pub fn sample<T: DeserializeOwned>(name: &str) -> T {
    let path = vec![name.to_owned()];
    T::deserialize(&mut Sampler { path, wanted: type_name::<T>(), ..Sampler::default() }).unwrap()
}

#[derive(Default)]
struct Sampler {
    /// The fields that lead to the present value.
    path: Vec<String>,
    /// The type of the last of them.
    wanted: &'static str,
    choices: Choices,
    seen_enums: BTreeSet<&'static str>,
    /// The enums around the present value.
    open_enums: Vec<&'static str>,
    labels: BTreeSet<String>,
    pending: VecDeque<(String, Choices)>,
}

impl Sampler {
    /// Returns a number that needs all 16 bits, and is the same for the same path.
    fn number(&self) -> u16 {
        let [low, high, ..] = crc32fast::hash(self.path.join(".").as_bytes()).to_le_bytes();
        u16::from_le_bytes([low, high | 0x80])
    }

    fn text(&self) -> String {
        format!("t{}", self.number())
    }

    /// Chooses the variant of an enum. The first time, it plans a sample for each of the others.
    fn enter_enum(&mut self, key: &'static str, name: &str, variants: Names) -> &'static str {
        // Ciborium presents an optional tag as this enum. Like any other option, it is filled.
        if name == "@@TAG@@" {
            self.open_enums.push(key);
            return "@@TAGGED@@";
        }

        if self.seen_enums.insert(key) {
            for variant in &variants[1..] {
                // Enums of different modules may have the same name.
                let mut label = format!("{name}-{variant}");
                while !self.labels.insert(label.clone()) {
                    label.push('_');
                }

                let mut choices = self.choices.clone();
                choices.insert(key, variant);
                self.pending.push_back((label, choices));
            }
        }

        let is_recursive = self.open_enums.contains(&key);
        self.open_enums.push(key);
        match self.choices.get(key) {
            Some(variant) if !is_recursive => variant,
            _ => variants[0],
        }
    }

    fn field<'de, S: DeserializeSeed<'de>>(
        &mut self,
        name: &str,
        seed: S,
    ) -> Result<S::Value, Error> {
        self.path.push(name.to_owned());
        self.wanted = type_name::<S::Value>();
        let value = seed.deserialize(&mut *self)?;
        self.path.pop();
        Ok(value)
    }

    fn named(&mut self, names: Names) -> Fields<'_> {
        Fields { sampler: self, names: names.iter().map(|&name| name.to_owned()).collect() }
    }

    fn unnamed(&mut self, count: usize) -> Fields<'_> {
        Fields { sampler: self, names: (0..count).map(|index| index.to_string()).collect() }
    }

    fn bytes(&self) -> Vec<u8> {
        // A configuration is encoded by hand, and serde sees only its bytes.
        if !self.wanted.contains(type_name::<ShardConfig>()) {
            return self.text().into_bytes();
        }

        let mut fields = FieldWriter::with_head(&[]);
        fields.config(&config());
        fields.finish().unwrap().into()
    }
}

fn config() -> ShardConfig {
    let replica = |number: u32, kind| ReplicaInfo {
        instance: InstanceId(number.into()),
        addresses: vec![format!("h{number}:7000")],
        is_member: kind == ReplicaKind::Full,
        excluded: number == 2,
        kind,
        durable: sample("durable"),
        command_version: number - 1,
    };

    ShardConfig {
        version: ConfigVersion(5),
        epoch: Epoch { number: 6, nonce: 7 },
        primary: InstanceId(1),
        replicas: vec![
            replica(1, ReplicaKind::Full),
            replica(2, ReplicaKind::Learner { vote: 8 }),
            replica(3, ReplicaKind::Replacement { of: InstanceId(2) }),
            replica(4, ReplicaKind::ReadReplica),
        ],
        min_in_sync: MinInSync::Two,
        recheck_epoch: 0,
        accepted_loss: Some(AcceptedDataLoss { instance: InstanceId(9), epoch: 4, end: Lsn(10) }),
        commit: sample("commit"),
    }
}

/// Implements methods that consist of one call of their visitor.
macro_rules! visit {
    ($this:ident; $($method:ident($($name:tt: $type:ty),*) => $visit:ident($($value:expr)?);)+) => {
        $(fn $method<V>($this, $($name: $type,)* visitor: V) -> Result<V::Value, Error>
        where
            V: Visitor<'de>,
        {
            visitor.$visit($($value)?)
        })+
    };
}

impl<'de> Deserializer<'de> for &mut Sampler {
    type Error = Error;

    visit! {
        self;
        deserialize_any() => visit_u16(self.number());
        deserialize_bool() => visit_bool(self.number() & 1 == 1);
        deserialize_u8() => visit_u16(self.number() >> 8);
        deserialize_u16() => visit_u16(self.number() >> 6);
        deserialize_u128() => visit_u128(u128::from(self.number()) << 112 | 1);
        deserialize_char() => visit_char('c');
        deserialize_str() => visit_string(self.text());
        deserialize_string() => visit_string(self.text());
        deserialize_bytes() => visit_byte_buf(self.bytes());
        deserialize_byte_buf() => visit_byte_buf(self.bytes());
        deserialize_option() => visit_some(self);
        deserialize_unit() => visit_unit();
        deserialize_unit_struct(_: &'static str) => visit_unit();
        deserialize_newtype_struct(_: &'static str) => visit_newtype_struct(self);
        deserialize_seq() => visit_seq(self.unnamed(1));
        deserialize_map() => visit_map(self.unnamed(1));
        deserialize_tuple(count: usize) => visit_seq(self.unnamed(count));
        deserialize_tuple_struct(_: &'static str, count: usize) => visit_seq(self.unnamed(count));
        deserialize_struct(_: &'static str, names: Names) => visit_seq(self.named(names));
    }

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u32 u64 f32 f64 identifier ignored_any
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let name = self.enter_enum(type_name::<V::Value>(), name, variants);
        let value = visitor.visit_enum(Variant { sampler: self, name });
        self.open_enums.pop();
        value
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The remaining parts of a struct, a list or a map.
struct Fields<'a> {
    sampler: &'a mut Sampler,
    names: VecDeque<String>,
}

impl<'de> SeqAccess<'de> for Fields<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let Some(name) = self.names.pop_front() else { return Ok(None) };
        Ok(Some(self.sampler.field(&name, seed)?))
    }
}

impl<'de> MapAccess<'de> for Fields<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.sampler.field("value", seed)
    }
}

struct Variant<'a> {
    sampler: &'a mut Sampler,
    name: &'static str,
}

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((seed.deserialize(StrDeserializer::new(self.name))?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    visit! {
        self;
        tuple_variant(count: usize) => visit_seq(self.sampler.unnamed(count));
        struct_variant(names: Names) => visit_seq(self.sampler.named(names));
    }

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        self.sampler.field(self.name, seed)
    }
}
