//! `outrigger cert`.

use std::path::PathBuf;

use clap::{Args, value_parser};
use outrigger_cluster::internals::{ClusterConfig, read_config};
use outrigger_node::Subject;
use outrigger_node::internals::CertificateAuthority;
use serde_json::json;

use super::admin_client::{DryRun, NO_CLUSTER};
use crate::output::print_answer;
use crate::{Error, Verdict};

#[derive(Debug, Args)]
pub(super) struct Cert {
    /// Directory of the certificate authority, created if it is missing; keep it off the cluster's
    /// hosts
    dir: PathBuf,
    /// Create a certificate for every host in this cluster file
    #[arg(long, value_name = "FILE")]
    cluster: Option<PathBuf>,
    /// Create a certificate for a host, its agent and its instances; can be repeated, like
    /// --operator and --client
    #[arg(long, value_name = "NAME")]
    host: Vec<String>,
    /// Create a certificate for an administrator
    #[arg(long, value_name = "NAME")]
    operator: Vec<String>,
    /// Create a certificate for a client that reads and writes rows
    #[arg(long, value_name = "NAME")]
    client: Vec<String>,
    /// Create a certificate for a client that only reads
    #[arg(long, value_name = "NAME")]
    reader: Vec<String>,
    /// Confine the new certificates to one group or cluster. They get no rights in any other that
    /// trusts this authority; an administrator's certificate without a group works in all
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
    /// Days until the new certificates expire
    #[arg(long, value_name = "DAYS", default_value_t = 365)]
    #[arg(value_parser = value_parser!(u32).range(1..=3650))]
    days: u32,
    /// Revoke all certificates of a party: host-NAME, operator-NAME, client-NAME or reader-NAME
    #[arg(long, value_name = "PARTY")]
    revoke: Vec<String>,
    #[command(flatten)]
    dry_run: DryRun,
    /// Print one JSON object for each party
    #[arg(long)]
    json: bool,
}

impl Cert {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        let mut hosts = self.host;
        if let Some(file) = &self.cluster {
            let cluster: ClusterConfig = read_config(file)?;
            hosts.extend(cluster.hosts.iter().map(|host| host.name().to_owned()));
        }

        let suffix = &self.group.map_or_else(String::new, |group| format!("@{group}"));
        let named = |kind: fn(String) -> Subject, names: Vec<String>| {
            names.into_iter().map(move |name| kind(name + suffix))
        };
        let all = named(Subject::Host, hosts)
            .chain(named(Subject::Operator, self.operator))
            .chain(named(Subject::Client, self.client))
            .chain(named(Subject::Reader, self.reader));

        let revoked = self.revoke.iter().map(|party| format!("revoke {party}"));
        let steps = revoked.chain(all.clone().map(|party| format!("sign {}", party.directory())));
        self.dry_run.stop_for(NO_CLUSTER, &Vec::from_iter(steps).join("; "), self.json)?;

        let authority = CertificateAuthority::open(&self.dir)?;
        for party in &self.revoke {
            if !authority.revoke(party)? {
                return Err(Error::path(
                    party,
                    "has no certificate from this authority",
                    "give the name of its directory, such as host-NAME or client-NAME",
                ));
            }

            let text = format!(
                "revoked: {party}. Copy revoked.pem into the certificate directory of every host; \
                 it takes effect within a second"
            );
            print_answer(self.json, &json!({ "revoked": party }), &text)?;
        }

        for party in all {
            let directory = authority.sign(&party, self.days)?;
            let use_it = if matches!(party, Subject::Host(_)) {
                "tls = \"...\" of its agent or node"
            } else {
                "--tls"
            };

            let directory = directory.display().to_string();
            let text = format!("{directory}: for {use_it}");
            print_answer(self.json, &json!({ "signed": directory }), &text)?;
        }

        Ok(Verdict::Good)
    }
}
