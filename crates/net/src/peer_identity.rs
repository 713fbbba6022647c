//! Peer identities from TLS certificates, and the check that a peer's handshake matches its
//! certificate.
//!
//! A certificate names one party by a URI:
//!
//! - `outrigger:host:NAME`: the agent of a host
//! - `outrigger:instance:ID`: an instance
//! - `outrigger:operator:NAME`: an administrator
//! - `outrigger:client:NAME`: a client
//! - `outrigger:reader:NAME`: a client that only reads
//!
//! The certificate authority signs the certificates of administrators, clients and hosts. Each host
//! in turn signs the certificates of its agent and its instances, and may sign no others. An
//! attacker who controls a host therefore cannot issue an administrator's certificate.
//!
//! A name can end in `@GROUP`, which confines the certificate to the group or cluster whose hosts
//! have the same suffix. URIs of any other form are rejected. `transport::tls` verifies
//! certificates, and [`Service`](crate::rpc::Service) defines what each identity may do.
//!
//! An ordinary certificate has no such URI. Its party is decided by lists of [`Names`].

use std::fmt;

use outrigger_wal::InstanceId;

use crate::message::{Message, Role};
use crate::service::Principal;

const SCHEME: &str = "outrigger";
/// Longest name of a host, an administrator or a client, in bytes.
pub const MAX_NAME_BYTES: usize = 64;

/// The upper bits of every [`agent_id`]. The ids of instances are random, so none has them all.
const AGENT_PREFIX: u128 = u128::MAX << 32;

/// Returns the id by which a `Hello` names the agent of a host. It is unique only together with the
/// id of the cluster.
#[must_use]
pub fn agent_id(host: &str) -> InstanceId {
    InstanceId(AGENT_PREFIX | u128::from(crc32fast::hash(host.as_bytes())))
}

/// An authenticated party.
///
/// ```
/// use outrigger_net::internals::PeerIdentity;
/// let agent = PeerIdentity::from_uri("outrigger:host:h1", Some("outrigger:host:h1"));
/// assert_eq!(agent, Ok(PeerIdentity::Host("h1".to_owned())));
/// // A host signs only itself and its instances.
/// assert!(PeerIdentity::from_uri("outrigger:operator:eve", Some("outrigger:host:h1")).is_err());
/// ```
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum PeerIdentity {
    /// The agent of a host.
    Host(String),
    /// An instance, also the coordinator and its standby.
    Instance {
        /// The id under which configurations list it.
        id: InstanceId,
        /// The host whose certificate signed the instance's.
        host: String,
    },
    /// An administrator.
    Operator(String),
    /// An application that reads and writes data, with the name from its certificate.
    Client(String),
    /// A client that only reads. The service for rows refuses its writes.
    Reader(String),
    /// A node with an ordinary certificate. That names no instance, so the node may greet as any,
    /// just as a host may sign for any.
    Member {
        /// The name by which its certificate was accepted.
        name: String,
        /// [`Principal::Instance`], or [`Principal::Operator`] if it is listed as that too.
        principal: Principal,
    },
}

/// A set of ordinary certificates of one authority. The default is empty.
///
/// In a configuration file, this is a list of names or the string `"any-leaf"`.
#[derive(Clone, PartialEq, Eq, Debug, serde::Deserialize)]
#[serde(rename_all = "kebab-case", expecting = "a list of names, or \"any-leaf\"")]
#[non_exhaustive]
pub enum Names {
    /// Every certificate that the authority has issued, directly or through intermediates.
    AnyLeaf,
    /// The certificates that have one of these DNS names, IP addresses or URIs among their subject
    /// alternative names. The common name does not count.
    ///
    /// Wildcards are not expanded, on either side: a certificate for `*.example.com` is accepted
    /// only by the name `*.example.com`, which accepts no certificate for `db1.example.com`.
    #[serde(untagged)]
    Listed(Vec<String>),
}

impl Names {
    /// Returns [`Names::Listed`] with these names.
    #[must_use]
    pub fn listed(names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self::Listed(names.into_iter().map(Into::into).collect())
    }
}

impl Default for Names {
    fn default() -> Self {
        Self::Listed(Vec::new())
    }
}

/// The reason why a certificate names no valid party, or why a greeting contradicts it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// The peer presented no certificate.
    #[error("it shows no certificate")]
    NoCertificate,
    /// The certificate cannot be parsed.
    #[error("{cause}")]
    Malformed {
        /// The parser's message.
        cause: String,
    },
    /// The certificate has no URI in Outrigger's scheme.
    #[error("the certificate contains no name of an outrigger party")]
    NoName,
    /// The certificate has more than one such URI.
    #[error("the certificate contains more than one name")]
    SeveralNames,
    /// The URI does not consist of the scheme, a kind and a valid name.
    #[error("{uri:?} is not a name of this cluster's parties")]
    InvalidUri {
        /// The URI in the certificate.
        uri: String,
    },
    /// The URI has an unknown kind of party.
    #[error("{uri} has an unknown kind")]
    UnknownKind {
        /// The URI in the certificate.
        uri: String,
    },
    /// An instance's URI has an invalid id.
    #[error("{uri} contains no valid instance id")]
    InvalidInstance {
        /// The URI in the certificate.
        uri: String,
    },
    /// The intermediate certificate does not belong to a host.
    #[error("{uri} is not signed by a host")]
    IssuerNotAHost {
        /// The URI in the certificate.
        uri: String,
    },
    /// The authority signed a certificate that only a host may sign.
    #[error("{uri} must be signed by its host")]
    SignedByAuthority {
        /// The URI in the certificate.
        uri: String,
    },
    /// A host signed the certificate of another host's agent.
    #[error("{uri} is signed by another host: {host}")]
    SignedByOtherHost {
        /// The URI in the certificate.
        uri: String,
        /// The host that signed the certificate.
        host: String,
    },
    /// A host signed a certificate that only the authority may sign.
    #[error("{uri} is signed by host {host}, which may not sign it")]
    SignedByHost {
        /// The URI in the certificate.
        uri: String,
        /// The host that signed the certificate.
        host: String,
    },
    /// An ordinary certificate has none of the names that are listed for what its owner does.
    #[error("none of its alternative names {names:?} is listed among the members")]
    NotListed {
        /// The DNS names and URIs in the certificate.
        names: Vec<String>,
    },
    /// The two certificates are confined to different groups.
    #[error("it is {peer}, and this is {own}; their certificates are for different groups")]
    OtherGroup {
        /// The party in the peer's certificate.
        peer: Box<PeerIdentity>,
        /// The party in this side's certificate.
        own: Box<PeerIdentity>,
    },
    /// A caller's greeting contradicts its certificate.
    #[error("{peer} claims to be {role:?} {instance}")]
    FalseHello {
        /// The party in the peer's certificate.
        peer: Box<PeerIdentity>,
        /// The role in the greeting.
        role: Role,
        /// The instance in the greeting.
        instance: InstanceId,
    },
    /// A server's greeting contradicts its certificate.
    #[error("{peer} answers as instance {instance}")]
    FalseWelcome {
        /// The party in the peer's certificate.
        peer: Box<PeerIdentity>,
        /// The instance in the greeting.
        instance: InstanceId,
    },
    /// The first message is not a greeting.
    #[error("{peer} sent no greeting")]
    NoGreeting {
        /// The party in the peer's certificate.
        peer: Box<PeerIdentity>,
    },
}

impl PeerIdentity {
    /// Returns the party that a certificate with this URI names. `issuer` is the URI of the host's
    /// certificate that signed it, or `None` if the certificate authority signed it directly.
    ///
    /// # Errors
    /// The URI is invalid, or `issuer` may not sign it.
    pub fn from_uri(name: &str, issuer: Option<&str>) -> Result<Self, IdentityError> {
        let (kind, value) = split_uri(name)?;
        let uri = name.to_owned();
        let issuing_host = match issuer.map(split_uri).transpose()? {
            Some(("host", host)) => Some(host),
            Some(_) => return Err(IdentityError::IssuerNotAHost { uri }),
            None => None,
        };

        match (kind, issuing_host) {
            ("host", Some(host)) if host == value => Ok(Self::Host(value.to_owned())),
            ("host", Some(host)) => {
                Err(IdentityError::SignedByOtherHost { uri, host: host.to_owned() })
            }
            ("instance", Some(host)) => {
                let id = value.parse().map_err(|_| IdentityError::InvalidInstance { uri })?;
                Ok(Self::Instance { id, host: host.to_owned() })
            }
            ("operator", None) => Ok(Self::Operator(value.to_owned())),
            ("client", None) => Ok(Self::Client(value.to_owned())),
            ("reader", None) => Ok(Self::Reader(value.to_owned())),
            ("host" | "instance", None) => Err(IdentityError::SignedByAuthority { uri }),
            ("operator" | "client" | "reader", Some(host)) => {
                Err(IdentityError::SignedByHost { uri, host: host.to_owned() })
            }
            _ => Err(IdentityError::UnknownKind { uri }),
        }
    }

    /// Returns the URI that names this party in a certificate, or the name of a member.
    #[must_use]
    pub fn uri(&self) -> String {
        match self {
            Self::Host(name) => format!("{SCHEME}:host:{name}"),
            Self::Instance { id, .. } => format!("{SCHEME}:instance:{id}"),
            Self::Operator(name) => format!("{SCHEME}:operator:{name}"),
            Self::Client(name) => format!("{SCHEME}:client:{name}"),
            Self::Reader(name) => format!("{SCHEME}:reader:{name}"),
            Self::Member { name, .. } => name.clone(),
        }
    }

    /// Returns the group or cluster to which the certificate is confined, if it is.
    #[cfg(feature = "tls")]
    fn group(&self) -> Option<&str> {
        let (Self::Host(name)
        | Self::Instance { host: name, .. }
        | Self::Operator(name)
        | Self::Client(name)
        | Self::Reader(name)
        | Self::Member { name, .. }) = self;
        name.split_once('@').map(|(_, group)| group)
    }

    /// Checks that this party and `peer` belong to the same group. Only an administrator without a
    /// group works in all groups of its authority.
    #[cfg(feature = "tls")]
    pub(crate) fn check_same_group(&self, peer: &Self) -> Result<(), IdentityError> {
        let is_for_all =
            |party: &Self| matches!(party, Self::Operator(_)) && party.group().is_none();
        if self.group() == peer.group() || is_for_all(self) || is_for_all(peer) {
            return Ok(());
        }

        Err(IdentityError::OtherGroup { peer: Box::new(peer.clone()), own: Box::new(self.clone()) })
    }

    /// Checks a greeting against the certificate: an instance must state its own id, and no other
    /// party may state an instance's id, except for a [member](Self::Member).
    ///
    /// # Errors
    /// The greeting contradicts the certificate. The caller must not process the message.
    pub fn check_greeting(&self, message: &Message) -> Result<(), IdentityError> {
        let no_instance = InstanceId::default();
        let fits = match (self, message) {
            (Self::Instance { id, .. }, Message::Hello { role, from, .. }) => {
                from == id
                    || (*from == no_instance && matches!(role, Role::Client | Role::Operator))
            }
            (Self::Instance { id, .. }, Message::Welcome { from, .. }) => from == id,
            (Self::Member { .. }, _) => true,
            (Self::Host(_), Message::Welcome { from, .. }) => {
                *from == no_instance || from.0 & AGENT_PREFIX == AGENT_PREFIX
            }
            (_, Message::Hello { role, from, .. }) => {
                *from == no_instance && matches!(role, Role::Client | Role::Operator)
            }
            (_, Message::Welcome { .. }) => false,
            // The receiver of any other first message refuses it.
            _ => true,
        };

        if fits {
            return Ok(());
        }

        let peer = Box::new(self.clone());
        match *message {
            Message::Hello { role, from, .. } => {
                Err(IdentityError::FalseHello { peer, role, instance: from })
            }
            Message::Welcome { from, .. } => {
                Err(IdentityError::FalseWelcome { peer, instance: from })
            }
            _ => Err(IdentityError::NoGreeting { peer }),
        }
    }
}

impl fmt::Display for PeerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host(name) => write!(f, "the agent of host {name}"),
            Self::Instance { id, host } => write!(f, "instance {id} of host {host}"),
            Self::Operator(name) => write!(f, "operator {name}"),
            Self::Client(name) => write!(f, "client {name}"),
            Self::Reader(name) => write!(f, "read-only client {name}"),
            Self::Member { name, .. } => write!(f, "member {name}"),
        }
    }
}

/// Whether a host, an administrator or a client can have this name in a certificate.
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte);
    (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(fits)
}

/// Splits a URI into kind and value.
fn split_uri(uri: &str) -> Result<(&str, &str), IdentityError> {
    let rest = uri.strip_prefix(SCHEME).and_then(|rest| rest.strip_prefix(':'));
    match rest.and_then(|rest| rest.split_once(':')) {
        Some((kind, value)) if is_valid_name(value) => Ok((kind, value)),
        _ => Err(IdentityError::InvalidUri { uri: uri.to_owned() }),
    }
}

impl Principal {
    /// Returns the principal of a connection: by its certificate, or without TLS by the role that
    /// it claims.
    #[must_use]
    pub const fn identify(identity: Option<&PeerIdentity>, claimed: Role) -> Self {
        match (identity, claimed) {
            (Some(PeerIdentity::Operator(_)), _) | (None, Role::Operator) => Self::Operator,
            (Some(PeerIdentity::Instance { .. }), _) | (None, Role::Primary | Role::Instance) => {
                Self::Instance
            }
            (Some(PeerIdentity::Member { principal, .. }), _) => *principal,
            (Some(PeerIdentity::Host(_)), _) => Self::Agent,
            (Some(PeerIdentity::Client(_) | PeerIdentity::Reader(_)), _) | (None, Role::Client) => {
                Self::Client
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{Capabilities, History};
    use outrigger_wal::LogId;

    const ID: InstanceId = InstanceId(0xA1);

    fn hello(role: Role, from: InstanceId) -> Message {
        let to = InstanceId::default();
        let log = LogId::default();
        let history = History::default();
        Message::Hello { role, from, to, log, capabilities: Capabilities::CURRENT, history }
    }

    fn welcome(from: InstanceId) -> Message {
        let abilities = Capabilities::CURRENT;
        let history = History::default();
        Message::Welcome { from, protocol: 1, capabilities: abilities, history }
    }

    #[test]
    fn hosts_sign_agents_and_instances_and_the_root_signs_people() {
        let instance = format!("outrigger:instance:{ID}");
        let host = Some("outrigger:host:h1");
        let good = [
            ("outrigger:host:h1", host, PeerIdentity::Host("h1".into())),
            (&instance, host, PeerIdentity::Instance { id: ID, host: "h1".into() }),
            ("outrigger:operator:ann", None, PeerIdentity::Operator("ann".into())),
            ("outrigger:client:app-1.eu", None, PeerIdentity::Client("app-1.eu".into())),
        ];

        for (name, issuer, identity) in good {
            assert_eq!(identity.uri(), name);
            assert_eq!(PeerIdentity::from_uri(name, issuer), Ok(identity));
        }

        let bad = [
            ("outrigger:host:h1", Some("outrigger:host:h2")),
            ("outrigger:host:h1", None),
            (&instance, None),
            (&instance, Some("outrigger:operator:ann")),
            ("outrigger:operator:ann", host),
            ("outrigger:client:app", host),
            ("outrigger:reader:app", host),
            ("outrigger:instance:h1", host),
            ("outrigger:king:ann", None),
            ("outrigger:operator:", None),
            ("outrigger:operator:a b", None),
            ("outrigger:operator:a:b", None),
            ("https://example.org/", None),
            ("", None),
        ];
        for (name, issuer) in bad {
            assert!(PeerIdentity::from_uri(name, issuer).is_err(), "{name} by {issuer:?}");
        }
    }

    #[test]
    fn a_greeting_must_match_the_certificate() {
        let nobody = InstanceId::default();
        let other = InstanceId(0xB2);
        let instance = PeerIdentity::Instance { id: ID, host: "h1".into() };
        let host = PeerIdentity::Host("h1".into());
        let people = [PeerIdentity::Operator("ann".into()), PeerIdentity::Client("app".into())];
        let rows = [
            (&instance, hello(Role::Primary, ID), true),
            (&instance, hello(Role::Instance, ID), true),
            (&instance, hello(Role::Client, nobody), true),
            (&instance, hello(Role::Operator, nobody), true),
            (&instance, hello(Role::Primary, other), false),
            (&instance, hello(Role::Instance, other), false),
            (&instance, hello(Role::Primary, nobody), false),
            (&instance, hello(Role::Instance, nobody), false),
            (&instance, welcome(ID), true),
            (&instance, welcome(other), false),
            (&instance, welcome(nobody), false),
            (&host, welcome(nobody), true),
            (&host, welcome(ID), false),
            (&host, hello(Role::Instance, ID), false),
            (&people[0], hello(Role::Operator, nobody), true),
            (&people[0], hello(Role::Primary, ID), false),
            (&people[0], hello(Role::Primary, nobody), false),
            (&people[0], hello(Role::Client, ID), false),
            (&people[0], welcome(nobody), false),
            (&people[1], hello(Role::Client, nobody), true),
            (&people[1], hello(Role::Instance, ID), false),
            (&people[1], welcome(ID), false),
        ];
        for (identity, message, fits) in rows {
            assert_eq!(identity.check_greeting(&message).is_ok(), fits, "{identity}: {message:?}");
        }
    }
}
