//! The network as one host sees it. Commands compare these views before they use an address.

use std::net::{IpAddr, Ipv6Addr};

use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};

use crate::catalog::tables::MAX_ROW_TEXT_BYTES;

const NAME: &str = "a name";
const NAMES: &str = "the number of names";
const MAX_NAMES: usize = 16_384;

/// The answer to [`AgentRequest::SurveyNetwork`](super::AgentRequest::SurveyNetwork).
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct NetworkView {
    /// One entry for each address of each name. A name that cannot be resolved has none.
    pub addresses: Vec<ResolvedAddress>,
    /// The first and the last port that the kernel draws for outgoing connections.
    pub ephemeral_ports: (u16, u16),
}

/// One address of a name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ResolvedAddress {
    /// The name, as it was asked for.
    pub name: String,
    /// What it means on this host.
    pub ip: IpAddr,
    /// Whether this host can listen on it.
    pub is_local: bool,
}

impl NetworkView {
    pub(super) fn take(take: &mut FieldReader<'_>) -> Result<Self, CodecError> {
        let addresses = take.list(NAMES, MAX_NAMES, 19, |take| {
            Ok(ResolvedAddress {
                name: take.text(NAME, MAX_ROW_TEXT_BYTES)?,
                ip: Ipv6Addr::from_bits(take.u128()?).to_canonical(),
                is_local: take.flag()?,
            })
        })?;
        Ok(Self { addresses, ephemeral_ports: (take.u16()?, take.u16()?) })
    }

    pub(super) fn put(&self, put: &mut FieldWriter) {
        put.list(NAMES, MAX_NAMES, &self.addresses, |put, address| {
            put.text(NAME, MAX_ROW_TEXT_BYTES, &address.name);
            put.u128(match address.ip {
                IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
                IpAddr::V6(ip) => ip.to_bits(),
            });
            put.flag(address.is_local);
        });
        put.u16(self.ephemeral_ports.0);
        put.u16(self.ephemeral_ports.1);
    }
}

pub(super) fn put_names(put: &mut FieldWriter, names: &[String]) {
    put.list(NAMES, MAX_NAMES, names, |put, name| put.text(NAME, MAX_ROW_TEXT_BYTES, name));
}

pub(super) fn take_names(take: &mut FieldReader<'_>) -> Result<Vec<String>, CodecError> {
    take.list(NAMES, MAX_NAMES, 2, |take| take.text(NAME, MAX_ROW_TEXT_BYTES))
}
