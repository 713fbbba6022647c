//! The formats of this crate, for their fixtures and fuzz targets.

use bytes::Bytes;
use outrigger_net::internals::PeerIdentity;
use outrigger_net::internals::rpc::{Call, Encoding};

use crate::config::dual_slot_file::{DualSlotFile, FileKind, MemorySlots};
use crate::control::{ControlFile, Truncation};
use crate::format_check::{Format, Outcome, Samples, Version, numbered, sample, samples};
use crate::generation::GenerationState;
use crate::rebuild::state_file::{RebuildState, RebuildStep};
use crate::runtime::ReadToken;
use crate::runtime::applier::Mark;
use crate::transfer::{TransferRequest, TransferResponse};
use crate::voters::{Acceptor, VoterRequest};

const FILE_KINDS: [FileKind; 5] = [
    FileKind::Catalog,
    FileKind::Agent,
    FileKind::Voter,
    FileKind::GenerationState,
    FileKind::Skips,
];

/// Returns the formats that come from a peer.
#[inline]
pub fn requests() -> Vec<Format> {
    vec![
        Format::derived::<VoterRequest>("voter_request"),
        Format::derived::<<VoterRequest as Call>::Response>("voter_response"),
        Format::derived::<TransferRequest>("transfer_request"),
        Format::exact(
            "transfer_response",
            transfer_responses,
            |response| Ok(response.encode()?),
            |bytes| Ok(TransferResponse::decode(bytes)?),
        )
        .version(Version::At(4)),
        Format::exact(
            "read_token",
            || numbered([ReadToken { epoch: sample("epoch"), end: sample("end") }]),
            |token| Ok(token.to_string().into()),
            |text| Ok(str::from_utf8(text)?.parse()?),
        )
        .version(Version::Elsewhere),
        Format::exact(
            "identity",
            identities,
            |identity| Ok(identity.uri().into()),
            decode_identity,
        )
        .version(Version::Elsewhere),
    ]
}

/// Returns the formats of small files and of records.
#[inline]
pub fn stored() -> Vec<Format> {
    vec![
        Format::exact(
            "dual_slot",
            || numbered(FILE_KINDS.map(|kind| (kind, sample("body")))),
            |(kind, body)| Ok(kind.encode_slot(body)),
            open_slot,
        )
        .in_slot(),
        Format::derived::<Acceptor>("vote"),
        Format::derived::<GenerationState>("generation_state"),
        Format::exact(
            "control",
            control_files,
            |control| Ok(control.encode(7)),
            |slot| Ok(ControlFile::decode(slot)?.1),
        )
        .in_slot(),
        Format::exact(
            "rebuild",
            rebuild_states,
            |state| Ok(state.encode()),
            |slot| Ok(RebuildState::decode(slot)?),
        )
        .in_slot(),
        Format::exact(
            "mark",
            || {
                numbered([
                    Mark::Request,
                    Mark::Result { at: sample("at"), fingerprint: sample("result") },
                ])
            },
            |mark| Ok(mark.encode().into()),
            |body| Ok(Mark::decode(body).ok_or("it is no mark")?),
        )
        .version(Version::Elsewhere),
    ]
}

fn transfer_responses() -> Samples<TransferResponse> {
    let mut responses = samples();
    for (_, response) in &mut responses {
        match response {
            TransferResponse::Blocks { bytes, .. } => *bytes = sample("blocks"),
            TransferResponse::Chunk { bytes, .. } => *bytes = sample("chunk"),
            _ => {}
        }
    }
    responses
}

fn identities() -> Samples<PeerIdentity> {
    numbered([
        PeerIdentity::Host("h1".to_owned()),
        PeerIdentity::Instance { id: sample("id"), host: "h1".to_owned() },
        PeerIdentity::Operator("ann".to_owned()),
        PeerIdentity::Client("shop@orders".to_owned()),
        PeerIdentity::Reader("reports".to_owned()),
    ])
}

fn decode_identity(uri: &Bytes) -> Outcome<PeerIdentity> {
    let uri = str::from_utf8(uri)?;
    let signed_by_host = PeerIdentity::from_uri(uri, Some("outrigger:host:h1"));
    Ok(signed_by_host.or_else(|_| PeerIdentity::from_uri(uri, None))?)
}

fn open_slot(slot: &Bytes) -> Outcome<(FileKind, Bytes)> {
    let has_magic = |kind: &FileKind| slot.starts_with(&kind.encode_slot(&Bytes::new())[..8]);
    let kind = FILE_KINDS.into_iter().find(has_magic).unwrap_or(FileKind::Voter);

    let slots = MemorySlots::default();
    slots.set(0, Some(slot.clone()));
    let (_, body) = DualSlotFile::open(Box::new(slots), kind)?;
    Ok((kind, body.ok_or("it is missing")?))
}

fn control_files() -> Samples<ControlFile> {
    let full = ControlFile {
        identity: sample("identity"),
        epoch: sample("epoch"),
        stepped_down_epoch: sample("stepped_down_epoch"),
        coordinator_epoch: sample("coordinator_epoch"),
        version: sample("version"),
        durable: sample("durable"),
        commit: sample("commit"),
        has_joined: true,
        is_lost: false,
        truncation: Some(Truncation { to: sample("to"), hash: sample("hash") }),
        slots: sample("slots"),
        retain_from: sample("retain_from"),
        epochs: sample("epochs"),
        config: sample("config"),
    };
    numbered([ControlFile::default(), full])
}

fn rebuild_states() -> Samples<RebuildState> {
    let state = |step| RebuildState {
        step,
        keep_old: true,
        identity: sample("identity"),
        state_lsn: sample("state_lsn"),
        done_bytes: sample("done_bytes"),
        total_bytes: sample("total_bytes"),
    };
    RebuildStep::ALL.map(|step| (step.as_str().to_owned(), state(step))).into()
}
