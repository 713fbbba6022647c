//! The setting that says how the nodes of a group authenticate each other.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use outrigger_net::Names;
use serde::de::value::MapAccessDeserializer;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::secret::Secret;
use crate::error::{Error, ErrorKind};

/// How the nodes of a group authenticate each other in TLS. All nodes need the same way.
///
/// [`NodeConfig::with_tls`](crate::NodeConfig::with_tls) converts each of these:
///
/// | in Rust | in a configuration file |
/// |---|---|
/// | a [`Secret`] | `tls = { secret_file = "PATH" }` or `tls = { secret_env = "NAME" }` |
/// | [`CertificateFiles`] | a table `tls` with its keys |
/// | the path of a host's directory from `outrigger cert` | `tls = "PATH"` |
///
/// Unknown and conflicting keys are refused when the node opens. A parser would quote their line in
/// its error, and that line may hold a secret by mistake.
#[derive(Clone)]
pub struct TlsConfig(Result<Mode, Error>);

#[derive(Clone)]
#[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "only `tls` loads certificates"))]
pub(super) enum Mode {
    Directory(PathBuf),
    Secret(Secret),
    SecretFile(PathBuf),
    SecretVariable(String),
    Files(CertificateFiles),
}

/// Ordinary certificates in PEM files, as OpenSSL and cert-manager make them, and the names that
/// may use the group. A node reads the files again within a second of a change.
///
/// ```
/// # use outrigger_node::{CertificateFiles, Names, NodeConfig};
/// # let config = NodeConfig::new("/var/lib/jobs", "db1:7000", ["db1:7000"]);
/// let members = Names::listed(["db1.example.com", "db2.example.com", "db3.example.com"]);
/// let files = CertificateFiles::new("/tls/ca.crt", "/tls/tls.crt", "/tls/tls.key", members)
///     .with_operators(Names::listed(["admin.example.com"]));
/// let config = config.with_tls(files);
/// ```
///
/// The keys in a configuration file are `authority`, `certificate`, `key`, `members`, `operators`
/// and `clients`.
#[derive(Clone, Debug)]
#[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "only `tls` loads certificates"))]
pub struct CertificateFiles {
    pub(super) authority: PathBuf,
    pub(super) certificate: PathBuf,
    pub(super) key: PathBuf,
    pub(super) members: Names,
    pub(super) operators: Names,
    pub(super) clients: Names,
}

impl CertificateFiles {
    /// Names the files and the members.
    ///
    /// - `authority` holds the trusted authorities.
    /// - `certificate` holds this node's leaf, followed by any intermediates. If it has an extended
    ///   key usage, that must include both `serverAuth` and `clientAuth`.
    /// - `key` holds its unencrypted key, as PKCS#1, SEC1 or PKCS#8. It can be the same file as
    ///   `certificate`. Keys and signatures are RSA, ECDSA on P-256 or P-384 with SHA-256 or
    ///   SHA-384, or Ed25519. A key that every user of the machine can read is refused.
    /// - `members` are the certificates that may be nodes, and must include this node's. Each of
    ///   them can read and change the state, so choose [`Names::AnyLeaf`] only if the authority
    ///   signs for nobody else.
    #[must_use]
    pub fn new(
        authority: impl Into<PathBuf>,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
        members: Names,
    ) -> Self {
        Self {
            authority: authority.into(),
            certificate: certificate.into(),
            key: key.into(),
            members,
            operators: Names::default(),
            clients: Names::default(),
        }
    }

    /// Sets the certificates that may administer the group from outside. They can also read
    /// and change the state, and may be those of members. Default: none.
    #[must_use]
    pub fn with_operators(self, operators: Names) -> Self {
        Self { operators, ..self }
    }

    /// Sets the certificates that `Node::accept_tls` accepts besides members and operators. They
    /// have no access to the node's own port. Default: none.
    #[must_use]
    pub fn with_clients(self, clients: Names) -> Self {
        Self { clients, ..self }
    }

    fn checked(self) -> Result<Self, Error> {
        if self.members == Names::default() {
            return Err(invalid("the list of members is empty"));
        }
        if self.members == Names::AnyLeaf && self.clients != Names::default() {
            return Err(invalid("if any leaf is a member, every client is one too")
                .with_advice("list the members"));
        }
        if self.operators == Names::AnyLeaf && self.clients != Names::default() {
            return Err(invalid("if any leaf is an operator, every client is one too")
                .with_advice("list the operators"));
        }

        // An error about a file shows its path, which would then be the private key.
        let paths = [&self.authority, &self.certificate, &self.key];
        if paths.iter().any(|path| path.to_string_lossy().contains("-----BEGIN")) {
            return Err(invalid("it has PEM text in place of the path of a file"));
        }
        Ok(self)
    }
}

impl TlsConfig {
    /// Returns the host's directory, if the certificates come from `outrigger cert`.
    #[must_use]
    pub fn directory(&self) -> Option<&Path> {
        match &self.0 {
            Ok(Mode::Directory(path)) => Some(path),
            _ => None,
        }
    }

    #[cfg(feature = "tls")]
    pub(crate) const fn is_secret(&self) -> bool {
        matches!(self.0, Ok(Mode::Secret(_) | Mode::SecretFile(_) | Mode::SecretVariable(_)))
    }

    /// Fails if the settings are incomplete or contradict each other.
    pub(super) fn mode(&self) -> Result<&Mode, Error> {
        self.0.as_ref().map_err(Error::clone)
    }
}

/// Leaves out each text that a secret can take the place of by mistake. In particular,
/// `with_tls` takes a `String` for the path of a directory.
impl fmt::Debug for TlsConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Ok(Mode::Directory(_)) => f.write_str("Directory(..)"),
            Ok(Mode::Secret(_)) => f.write_str("Secret(..)"),
            Ok(Mode::SecretFile(_)) => f.write_str("SecretFile(..)"),
            Ok(Mode::SecretVariable(_)) => f.write_str("SecretVariable(..)"),
            Ok(Mode::Files(files)) => fmt::Debug::fmt(files, f),
            Err(error) => f.debug_tuple("Invalid").field(error).finish(),
        }
    }
}

impl<P: Into<PathBuf>> From<P> for TlsConfig {
    fn from(directory: P) -> Self {
        Self(Ok(Mode::Directory(directory.into())))
    }
}

impl From<Secret> for TlsConfig {
    fn from(secret: Secret) -> Self {
        Self(Ok(Mode::Secret(secret)))
    }
}

impl From<CertificateFiles> for TlsConfig {
    fn from(files: CertificateFiles) -> Self {
        Self(files.checked().map(Mode::Files))
    }
}

/// The settings as a file or a command line has them, before they are checked.
#[derive(Default, PartialEq, Deserialize)]
pub(super) struct TlsKeys {
    #[serde(skip)]
    pub(super) directory: Option<PathBuf>,
    pub(super) secret_file: Option<PathBuf>,
    pub(super) secret_env: Option<String>,
    pub(super) authority: Option<PathBuf>,
    pub(super) certificate: Option<PathBuf>,
    pub(super) key: Option<PathBuf>,
    pub(super) members: Option<Names>,
    pub(super) operators: Option<Names>,
    pub(super) clients: Option<Names>,
    #[serde(flatten)]
    pub(super) unknown: BTreeMap<String, IgnoredAny>,
}

impl TlsKeys {
    pub(super) fn into_config(self) -> TlsConfig {
        TlsConfig(self.into_mode())
    }

    fn into_mode(mut self) -> Result<Mode, Error> {
        if self.unknown.contains_key("secret") {
            return Err(invalid("a secret must not be written into the configuration")
                .with_advice("use `secret_file` or `secret_env`"));
        }
        if let Some(key) = self.unknown.keys().next() {
            return Err(invalid(format_args!("the key `{key}` is unknown")));
        }

        let mut modes = Vec::new();
        modes.extend(self.directory.take().map(Mode::Directory));
        modes.extend(self.secret_file.take().map(Mode::SecretFile));
        modes.extend(self.secret_env.take().map(Mode::SecretVariable));

        let has_files = self != Self::default();
        match (modes.pop(), has_files) {
            (None, _) => self.into_files().map(Mode::Files),
            (Some(mode), false) if modes.is_empty() => Ok(mode),
            (Some(_), _) => Err(invalid("there are several ways to authenticate").with_advice(
                "give only one of a file with a secret, an environment variable with a secret, \
                 certificate files, and a host's directory",
            )),
        }
    }

    fn into_files(self) -> Result<CertificateFiles, Error> {
        let (Some(authority), Some(certificate), Some(key)) =
            (self.authority, self.certificate, self.key)
        else {
            return Err(invalid("it needs a secret, or an authority, a certificate and a key"));
        };
        let Some(members) = self.members else {
            return Err(invalid("it does not say which certificates are members")
                .with_advice("list their names, or trust any leaf of the authority explicitly"));
        };

        CertificateFiles::new(authority, certificate, key, members)
            .with_operators(self.operators.unwrap_or_default())
            .with_clients(self.clients.unwrap_or_default())
            .checked()
    }
}

impl<'de> Deserialize<'de> for TlsConfig {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(PathOrTable)
    }
}

struct PathOrTable;

impl<'de> Visitor<'de> for PathOrTable {
    type Value = TlsConfig;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the path of a directory, or a table")
    }

    fn visit_str<E>(self, directory: &str) -> Result<TlsConfig, E> {
        Ok(directory.into())
    }

    fn visit_map<M: MapAccess<'de>>(self, table: M) -> Result<TlsConfig, M::Error> {
        TlsKeys::deserialize(MapAccessDeserializer::new(table)).map(TlsKeys::into_config)
    }
}

fn invalid(cause: impl fmt::Display) -> Error {
    Error::new(ErrorKind::Config, format_args!("the configuration of TLS is invalid: {cause}"))
}
