//! Mutates histories event by event.
//!
//! libFuzzer's own mutations insert and delete single bytes. That would give every later event a
//! different meaning, and so lose whatever made the history worth keeping.

use fastrand::Rng;

use crate::MAX_EVENTS;

/// Three bytes of the input: an event, or the options of the log if they come first.
type Event = [u8; 3];

libfuzzer_sys::fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    let mut history = data[..size].as_chunks().0.to_vec();
    mutate(&mut history, &mut Rng::with_seed(seed.into()));
    write(&history, &mut data[..max_size])
});

libfuzzer_sys::fuzz_crossover!(|first: &[u8], second: &[u8], out: &mut [u8], seed: u32| {
    let mut rng = Rng::with_seed(seed.into());
    let first = first.as_chunks().0;
    let second = second.as_chunks().0;

    let beginning = &first[..rng.usize(..=first.len())];
    let ending = &second[rng.usize(..=second.len())..];
    write(&[beginning, ending].concat(), out)
});

fn mutate(history: &mut Vec<Event>, rng: &mut Rng) {
    if history.len() < 2 {
        history.push(event(rng));
        return;
    }

    let len = history.len();
    let at = rng.usize(1..len);
    let range = at..len.min(at + rng.usize(1..=4));
    match rng.u8(..10) {
        0 => history[0][rng.usize(..3)] = rng.u8(..),
        1 => {
            let repeated = history[range].to_vec();
            history.splice(at..at, repeated);
        }
        2 | 3 => drop(history.drain(range)),
        4..7 => history.insert(rng.usize(1..=len), event(rng)),
        _ => history[at][rng.usize(1..3)] = parameter(rng),
    }
}

fn event(rng: &mut Rng) -> Event {
    [rng.u8(..), parameter(rng), parameter(rng)]
}

/// Prefers small numbers, because many parameters count the disk operations until a fault, and a
/// short history never reaches a large count.
fn parameter(rng: &mut Rng) -> u8 {
    match rng.u8(..4) {
        0 => rng.u8(..6),
        1 => rng.u8(..48),
        _ => rng.u8(..),
    }
}

/// Writes as much of the history as is allowed, and returns the number of bytes.
fn write(history: &[Event], out: &mut [u8]) -> usize {
    let count = history.len().min(1 + MAX_EVENTS).min(out.len() / size_of::<Event>());
    let bytes = history[..count].as_flattened();
    out[..bytes.len()].copy_from_slice(bytes);
    bytes.len()
}
