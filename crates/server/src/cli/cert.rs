//! `outrigger cert`: a small certificate authority in a directory, which signs and revokes the
//! certificates of hosts, administrators and clients.

use std::path::PathBuf;

use clap::{Args, value_parser};
use outrigger_cluster::internals::ClusterConfig;
use outrigger_input::{parse_path, read_config};
use outrigger_node::Subject;
use outrigger_node::internals::CertificateAuthority;
use serde_json::json;

use super::confirm::{DryRun, NO_CLUSTER};
use crate::output::print_answer;
use crate::{Error, Verdict};

#[derive(Debug, Args)]
pub(super) struct Cert {
    /// Directory of the certificate authority, created if it is missing; keep it off the cluster's
    /// hosts
    #[arg(value_parser = parse_path)]
    dir: PathBuf,
    /// Create a certificate for every host in this cluster file
    #[arg(long, value_name = "FILE")]
    #[arg(value_parser = parse_path)]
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
        let subjects = self.subjects()?;
        for subject in &subjects {
            subject.check()?;
        }
        for party in &self.revoke {
            if !CertificateAuthority::has_issued(&self.dir, party)? {
                let cause = format!("has no certificate from an authority in {:?}", self.dir);
                let advice = "give the name of its directory, such as host-NAME or client-NAME";
                return Err(Error::path(party, cause, advice));
            }
        }

        let revocations = self.revoke.iter().map(|party| format!("revoke {party}"));
        let signatures = subjects.iter().map(|subject| format!("sign {}", subject.directory()));
        let steps: Vec<_> = revocations.chain(signatures).collect();
        self.dry_run.stop_for(NO_CLUSTER, &steps.join("; "), self.json)?;

        // ORDER: revocations come first, so that one command can replace a party's certificate.
        let authority = CertificateAuthority::open(&self.dir)?;
        for party in &self.revoke {
            self.revoke(&authority, party)?;
        }
        for subject in &subjects {
            self.sign(&authority, subject)?;
        }
        Ok(Verdict::Good)
    }

    /// Returns everyone who gets a certificate.
    fn subjects(&self) -> Result<Vec<Subject>, Error> {
        let mut hosts = self.host.clone();
        if let Some(file) = &self.cluster {
            let cluster: ClusterConfig = read_config(file)?;
            hosts.extend(cluster.hosts.iter().map(|host| host.name().to_owned()));
        }

        let mut subjects = Vec::new();
        subjects.extend(hosts.iter().map(|name| Subject::Host(self.qualified(name))));
        subjects.extend(self.operator.iter().map(|name| Subject::Operator(self.qualified(name))));
        subjects.extend(self.client.iter().map(|name| Subject::Client(self.qualified(name))));
        subjects.extend(self.reader.iter().map(|name| Subject::Reader(self.qualified(name))));
        Ok(subjects)
    }

    fn qualified(&self, name: &str) -> String {
        match &self.group {
            Some(group) => format!("{name}@{group}"),
            None => name.to_owned(),
        }
    }

    fn revoke(&self, authority: &CertificateAuthority, party: &str) -> Result<(), Error> {
        authority.revoke(party)?;

        let text = format!(
            "revoked: {party}. Copy revoked.pem into the certificate directory of every host; it \
             takes effect within a second"
        );
        print_answer(self.json, &json!({ "revoked": party }), &text)
    }

    fn sign(&self, authority: &CertificateAuthority, subject: &Subject) -> Result<(), Error> {
        let directory = authority.sign(subject, self.days)?.display().to_string();
        let usage = match subject {
            Subject::Host(_) => "tls = \"...\" of its agent or node",
            _ => "--tls",
        };
        print_answer(
            self.json,
            &json!({ "signed": directory }),
            &format!("{directory}: for {usage}"),
        )
    }
}
