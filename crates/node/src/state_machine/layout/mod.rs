//! The names and the order of the fields and variants in a program's commands and replies.
//!
//! Postcard stores positions instead of names. A release that swapped two fields would therefore
//! read the log, and the messages of the other nodes, with another meaning and without an error. So
//! a store records the layouts of the programs that have opened it, and refuses a program in which
//! a name has another position. Empty nodes compare their layout with those of their peers.
//!
//! A new name at an old position counts as a rename, and a new position as an addition. Neither
//! changes the meaning of what is stored.

mod file;
#[cfg(test)]
mod tests;
mod trace;

use std::collections::BTreeSet;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(super) use self::file::LayoutFile;
pub(crate) use self::file::forget_layouts;
#[cfg(feature = "testing")]
pub(super) use self::file::{decode, encode};
pub(super) use self::trace::is_self_describing;

/// The types of a state machine's commands and replies, as far as serde reveals them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CommandLayout {
    order: Order,
    command: Vec<Shape>,
    reply: Vec<Shape>,
}

/// Whether the encoding finds a named field or variant by its position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Order {
    Significant,
    Free,
}

/// One type. Types may be recursive, so they form a list that begins with the outermost one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Shape {
    /// The name of a struct, an enum or a variant; for any other type, a word such as `u64`.
    name: String,
    /// A newtype is encoded like its only part, so a release may add or remove one.
    is_newtype: bool,
    /// The fields, variants or elements, in their order.
    parts: Vec<Part>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Part {
    /// Its name and aliases; empty in a tuple or a collection.
    names: Vec<String>,
    /// The index of its type; `None` if that could not be reached.
    shape: Option<usize>,
}

/// A program would read the commands or replies of another one with a different meaning.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum LayoutMismatch {
    #[error(
        "this program has reordered {what} of `{owner}`, so it would misread commands or replies \
         that another release has encoded; restore the order, and add fields and variants only at \
         the end"
    )]
    Reordered { owner: String, what: String },
    #[error(
        "this program has `{own}` in a command where another release has `{other}`, so it would \
         misread that number; restore the type, and add a variant with the new one"
    )]
    Retyped { own: String, other: String },
}

/// What a list of types describes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Message {
    Command,
    Reply,
}

impl CommandLayout {
    pub(super) fn of<C: DeserializeOwned, R: DeserializeOwned>(order: Order) -> Self {
        Self { order, command: trace::shapes::<C>(), reply: trace::shapes::<R>() }
    }

    /// Checks that this program gives the same meaning to what a program with `other` has encoded.
    pub(crate) fn check(&self, other: &Self) -> Result<(), LayoutMismatch> {
        // Another encoding is refused with an error of its own.
        if self.order != other.order {
            return Ok(());
        }
        compare(&self.command, &other.command, self.order, Message::Command)?;
        compare(&self.reply, &other.reply, self.order, Message::Reply)
    }
}

/// Walks through the types of two programs side by side. The indexes may come from a disk or a peer.
fn compare(
    own: &[Shape],
    other: &[Shape],
    order: Order,
    message: Message,
) -> Result<(), LayoutMismatch> {
    let mut visited = BTreeSet::new();
    let mut unvisited = vec![(Some(0), Some(0))];

    while let Some((own_index, other_index)) = unvisited.pop() {
        let Some(own_shape) = shape_at(own, own_index) else { continue };
        let Some(other_shape) = shape_at(other, other_index) else { continue };
        if !visited.insert((own_index, other_index)) {
            continue;
        }

        if own_shape.is_newtype {
            unvisited.extend(own_shape.parts.iter().map(|part| (part.shape, other_index)));
            continue;
        }
        if other_shape.is_newtype {
            unvisited.extend(other_shape.parts.iter().map(|part| (own_index, part.shape)));
            continue;
        }

        // A reply may change its type, because it is no part of the state.
        if message == Message::Command
            && order == Order::Significant
            && let Some((own_form, other_form)) =
                number_form(own_shape).zip(number_form(other_shape))
            && own_form != other_form
        {
            let (own, other) = (own_shape.name.clone(), other_shape.name.clone());
            return Err(LayoutMismatch::Retyped { own, other });
        }

        let reordered =
            |what| Err(LayoutMismatch::Reordered { owner: own_shape.name.clone(), what });
        if is_permuted(element_types(own, own_shape), element_types(other, other_shape)) {
            return reordered("the elements".to_owned());
        }

        for (position, part) in own_shape.parts.iter().enumerate() {
            let namesake = part.names.iter().find_map(|name| {
                let found = other_shape.parts.iter().position(|other| other.names.contains(name));
                found.map(|found| (name, found))
            });

            let counterpart = match (namesake, order) {
                (Some((name, found)), Order::Significant) if found != position => {
                    return reordered(format!("`{name}`"));
                }
                (Some((_, found)), _) => found,
                (None, Order::Free) if !part.names.is_empty() => continue,
                (None, _) => position,
            };
            let counterpart = other_shape.parts.get(counterpart);
            unvisited.extend(counterpart.map(|other| (part.shape, other.shape)));
        }
    }
    Ok(())
}

/// Returns one type for all numbers that postcard writes alike, so that a release may widen one.
fn number_form(shape: &Shape) -> Option<&str> {
    match shape.name.as_str() {
        "u16" | "u32" | "u64" | "u128" => Some("u128"),
        "i16" | "i32" | "i64" | "i128" => Some("i128"),
        name @ ("u8" | "i8" | "f32" | "f64") => Some(name),
        _ => None,
    }
}

fn shape_at(shapes: &[Shape], index: Option<usize>) -> Option<&Shape> {
    shapes.get(index?)
}

/// Returns the names of the types in a tuple, which are all that tells its elements apart.
fn element_types<'a>(shapes: &'a [Shape], tuple: &Shape) -> Option<Vec<&'a str>> {
    let type_of = |part: &Part| {
        let shape = shape_at(shapes, part.shape).filter(|_| part.names.is_empty())?;
        Some(shape.name.as_str())
    };
    tuple.parts.iter().map(type_of).collect()
}

fn is_permuted(own: Option<Vec<&str>>, other: Option<Vec<&str>>) -> bool {
    let (Some(mut own), Some(mut other)) = (own, other) else { return false };
    if own == other {
        return false;
    }

    own.sort_unstable();
    other.sort_unstable();
    own == other
}
