//! The options of a command line that choose a secret or ordinary certificates.

use std::path::PathBuf;

use outrigger_input::{parse_name, parse_path, variable};
use outrigger_net::Names;

use super::config::{TlsConfig, TlsKeys};

/// The environment variable with the secret. No option takes the secret itself, because every user
/// of a machine can read the arguments of a process.
const SECRET_VARIABLE: &str = "OUTRIGGER_SECRET";

// Shared by `NodeConfig::from_args` and `outrigger group`. A doc comment would replace the
// description of their commands.
#[doc(hidden)]
#[derive(Debug, clap::Args)]
pub struct TlsArguments {
    /// File with the group's shared secret; or set `OUTRIGGER_SECRET` to the secret
    #[arg(long, value_name = "FILE", global = true)]
    secret_file: Option<PathBuf>,
    /// PEM file with the authority of ordinary certificates
    #[arg(long, value_name = "FILE", global = true)]
    #[arg(value_parser = parse_path)]
    tls_authority: Option<PathBuf>,
    /// PEM file with an ordinary certificate and its intermediates
    #[arg(long, value_name = "FILE", global = true)]
    #[arg(value_parser = parse_path)]
    tls_certificate: Option<PathBuf>,
    /// PEM file with the key of that certificate
    #[arg(long, value_name = "FILE", global = true)]
    #[arg(value_parser = parse_path)]
    tls_key: Option<PathBuf>,
    /// DNS names, IP addresses or URIs in the certificates of the nodes
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', global = true)]
    #[arg(value_parser = parse_name::<String>)]
    tls_members: Option<Vec<String>>,
    /// Trust every certificate of the authority as a node
    #[arg(long, conflicts_with = "tls_members", global = true)]
    tls_any_leaf: bool,
}

impl TlsArguments {
    /// Combines these options with the environment and with those that only some commands have.
    /// Returns `None` for plaintext.
    #[must_use]
    pub fn into_config(
        self,
        directory: Option<PathBuf>,
        operators: Option<Vec<String>>,
    ) -> Option<TlsConfig> {
        let any_leaf = self.tls_any_leaf.then_some(Names::AnyLeaf);
        let keys = TlsKeys {
            directory,
            secret_file: self.secret_file,
            secret_env: variable(SECRET_VARIABLE).map(|_| SECRET_VARIABLE.to_owned()),
            authority: self.tls_authority,
            certificate: self.tls_certificate,
            key: self.tls_key,
            members: self.tls_members.map(Names::Listed).or(any_leaf),
            operators: operators.map(Names::Listed),
            ..TlsKeys::default()
        };
        (keys != TlsKeys::default()).then(|| keys.into_config())
    }
}
