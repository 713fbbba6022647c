//! Reads arbitrary bytes as the two slots of a control file.
//!
//! Nothing may panic, and a decoded slot must survive its encoding. The newer valid slot must be
//! used, and opening the file must write it to both slots.
//!
//! Bits 0 and 1 of the first byte add a valid header to the first and second slot; bits 2 and 3
//! remove the slot. The second byte selects the bit that is flipped at the end, the third and
//! fourth the length of the first slot.

use bytes::Bytes;
use outrigger_replica::ControlError;
use outrigger_replica::internals::{ControlFile, MAX_EPOCHS};
use outrigger_wal::FileId;
use outrigger_wal::internals::disk::{Disk, DiskExt, DiskOp, MemoryDisk};

/// Magic, version, body length, generation, checksum.
const HEADER_BYTES: usize = 26;

/// Runs the target once.
pub(crate) fn run(input: &[u8]) {
    let [mode, flipped_bit, low, high, slots @ ..] = input else {
        return;
    };
    let first = usize::from(u16::from_le_bytes([*low, *high])).min(slots.len());
    let (first, second) = slots.split_at(first);
    let mut disk = MemoryDisk::new();
    let mut newest: Option<(u64, ControlFile)> = None;
    let mut is_foreign = false;
    for (slot, bytes) in [(0, first), (1, second)] {
        if mode >> (2 + slot) & 1 == 1 {
            continue;
        }

        let bytes =
            if mode >> slot & 1 == 1 { with_header(bytes) } else { Bytes::copy_from_slice(bytes) };
        write_slot(&mut disk, slot, &bytes);

        match ControlFile::decode(&bytes) {
            Ok((generation, control)) => {
                assert_survives_encoding(generation, &control);
                if newest.as_ref().is_none_or(|(best, _)| *best < generation) {
                    newest = Some((generation, control));
                }
            }
            // Reading stops at the first slot with another version.
            Err(ControlError::UnknownVersion(_)) => is_foreign = true,
            Err(_) => {}
        }
    }
    let opened = ControlFile::open(&mut disk.blocking());
    if is_foreign {
        assert!(matches!(opened, Err(ControlError::UnknownVersion(_))), "{opened:?}");
        return;
    }
    let Ok(opened) = opened else {
        assert!(newest.is_none(), "a valid slot exists: {opened:?}");
        return;
    };
    assert_eq!(Some(&opened), newest.as_ref());
    let (generation, mut control) = opened;
    let surplus = control.epochs.len().saturating_sub(MAX_EPOCHS);
    control.epochs.drain(..surplus);
    let encoded = control.encode(generation);
    let newest = (generation, control);
    assert_eq!(ControlFile::read(&mut disk.blocking()).unwrap(), newest);

    // A corrupt slot must not lose anything.
    let slot = flipped_bit & 1;
    let mut corrupt = encoded.to_vec();
    let at = usize::from(*flipped_bit) * corrupt.len() / 256;
    corrupt[at] ^= 1 << (flipped_bit >> 1 & 7);
    write_slot(&mut disk, slot, &corrupt.into());
    assert_eq!(ControlFile::read(&mut disk.blocking()).unwrap(), newest);
}

fn assert_survives_encoding(generation: u64, control: &ControlFile) {
    let bytes = control.encode(generation);
    let (again, read) =
        ControlFile::decode(&bytes).expect("an encoded control file can be decoded");
    assert_eq!((again, read.encode(again)), (generation, bytes));
    assert!(control.epochs.len() > MAX_EPOCHS || read == *control);
}

fn write_slot(disk: &mut dyn Disk, slot: u8, bytes: &Bytes) {
    let file = FileId::Control(slot);
    for op in [
        DiskOp::Create(file),
        DiskOp::Write { file, at: 0, parts: vec![bytes.clone()], dsync: true },
    ] {
        disk.blocking().run(op).unwrap();
    }
}

/// Returns a slot whose generation is the first of `bytes`, and whose body the others.
fn with_header(bytes: &[u8]) -> Bytes {
    let (generation, body) = bytes.split_first().unwrap_or((&0, &[]));
    let mut slot = Vec::with_capacity(HEADER_BYTES + body.len());
    slot.extend_from_slice(b"\x89ORC\r\n\x1a\n");
    slot.extend_from_slice(&1_u16.to_le_bytes());
    slot.extend_from_slice(&u32::try_from(body.len()).unwrap().to_le_bytes());
    slot.extend_from_slice(&u64::from(*generation).to_le_bytes());

    let checksum = crc32fast::hash(&[&slot, body].concat());
    slot.extend_from_slice(&checksum.to_le_bytes());
    slot.extend_from_slice(body);
    slot.into()
}
