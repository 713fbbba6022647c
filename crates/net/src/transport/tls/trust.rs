//! The rule that says which party a valid certificate stands for.
//!
//! Outrigger's own certificates state that themselves. An ordinary one has only names, so the
//! embedder lists which of them are members, administrators and clients.

use std::net::IpAddr;

use rustls::pki_types::ServerName;
use webpki::EndEntityCert;

use crate::peer_identity::{IdentityError, Names, PeerIdentity};
use crate::service::Principal;

/// How one side finds the party in a certificate of a trusted authority.
#[derive(Clone, Debug)]
pub enum Trust {
    /// The certificate has the URI of a [`PeerIdentity`].
    PartyUri,
    /// The same, but the authority is derived from a shared secret, so errors speak of that.
    SharedSecret,
    /// The certificate is an ordinary one, and its names are looked up in these lists.
    Listed(NameLists),
}

/// The ordinary certificates that are accepted, by what they may do.
#[derive(Clone, Debug)]
pub struct NameLists {
    /// The nodes.
    pub members: Names,
    /// The administrators. A member can be one too.
    pub operators: Names,
    /// The peers that only [`Tls::accept_protocol`](super::Tls::accept_protocol) accepts.
    pub clients: Names,
}

impl Trust {
    /// Returns the rule for Outrigger's own protocol, in which listed clients have no part.
    pub(super) fn without_listed_clients(&self) -> Self {
        match self {
            Self::Listed(lists) => {
                Self::Listed(NameLists { clients: Names::default(), ..lists.clone() })
            }
            other => other.clone(),
        }
    }
}

impl NameLists {
    /// Returns the party of a verified certificate.
    pub(super) fn identify(&self, leaf: &EndEntityCert<'_>) -> Result<PeerIdentity, IdentityError> {
        match (find(&self.members, leaf), find(&self.operators, leaf)) {
            (Some(_), Some(name)) => {
                Ok(PeerIdentity::Member { name, principal: Principal::Operator })
            }
            (Some(name), None) => Ok(PeerIdentity::Member { name, principal: Principal::Instance }),
            (None, Some(name)) => Ok(PeerIdentity::Operator(name)),
            (None, None) => {
                find(&self.clients, leaf).map(PeerIdentity::Client).ok_or_else(|| unlisted(leaf))
            }
        }
    }
}

pub(super) fn unlisted(leaf: &EndEntityCert<'_>) -> IdentityError {
    IdentityError::NotListed { names: text_names(leaf).map(str::to_owned).collect() }
}

/// Returns the name by which `names` accepts a certificate.
fn find(names: &Names, leaf: &EndEntityCert<'_>) -> Option<String> {
    match names {
        Names::AnyLeaf => Some(text_names(leaf).next().unwrap_or_default().to_owned()),
        Names::Listed(names) => names.iter().find(|name| has_name(leaf, name)).cloned(),
    }
}

/// Compares `name` only with names of its own type, because an authority may vouch for each type
/// by other rules.
///
/// A wildcard is compared as text. If it were expanded, the certificate that a web server has for
/// `*.example.com` would pass for the member `db1.example.com`.
fn has_name(leaf: &EndEntityCert<'_>, name: &str) -> bool {
    if let Ok(address) = name.parse::<IpAddr>() {
        leaf.verify_is_valid_for_subject_name(&ServerName::from(address)).is_ok()
    } else if name.contains(':') {
        leaf.valid_uri_names().any(|uri| uri == name)
    } else {
        leaf.valid_dns_names().any(|dns| dns.eq_ignore_ascii_case(name))
    }
}

/// Returns the DNS names and the URIs of a certificate.
fn text_names<'a>(leaf: &'a EndEntityCert<'a>) -> impl Iterator<Item = &'a str> {
    leaf.valid_dns_names().chain(leaf.valid_uri_names())
}
