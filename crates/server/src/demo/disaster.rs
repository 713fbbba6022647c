//! The demo of a disaster: a mistake, the loss of all hosts, and a restore into a new cluster.
//!
//! The run counts only if the archive contains the mistake too, and if the restore needs log after
//! the restore point.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use outrigger_archive::{Location, Target, Time};
use outrigger_cluster::admin::{Answer as AdminAnswer, Request as AdminRequest};
use outrigger_cluster::admin_rpc;
use outrigger_cluster::archive::ArchiveSettings;
use outrigger_cluster::archive::restore::RestoreRequest;
use outrigger_kv::client::{Client, ClientError, ClientOptions};
use outrigger_kv::connector::Route;
use outrigger_kv::protocol::{Answer, Change, MAX_ROWS, Request};
use serde_json::json;
use tokio::task::JoinSet;

use super::cluster::{Cluster, cluster_error};
use super::{DemoRun, MAX_WAIT};
use crate::Error;
use crate::launcher::archive;
use crate::load::rate_limiter::RateLimiter;
use crate::load::rows::Row;
use crate::load::run::{self, LoadControl};
use crate::output::print_json;

const ROWS_IN_FLIGHT: usize = 4096;

impl DemoRun<'_> {
    /// Returns whether the new cluster has exactly the rows of the moment before the mistake. It
    /// takes the place of `cluster`.
    pub(super) async fn disaster(
        &self,
        cluster: &mut Cluster,
        tls: Option<&Path>,
    ) -> Result<bool, Error> {
        let home = self.work_dir.path();
        let failed = |cause| Error::file("cannot be used", home, cause);
        let from = Location::new(format!(
            "file://{}/archive",
            home.canonicalize().map_err(failed)?.display()
        ));
        let rows: Vec<_> = self.input.rows()?.collect::<Result<_, _>>()?;
        let expected: BTreeMap<_, _> =
            rows.iter().map(|row| (row.key.clone(), row.value.clone())).collect();
        self.load_archived(cluster, &from, &rows).await?;
        let (moment, old_id) = (Time::now(), cluster.state().await?.cluster);
        let left = self.delete_a_third(cluster, &expected).await?;

        for host in cluster.hosts() {
            cluster.kill_host(&host).await?;
        }
        cluster
            .hosts()
            .iter()
            .try_for_each(|host| std::fs::remove_dir_all(home.join(host)))
            .map_err(failed)?;
        self.print(format!(
            "DISASTER: all {} hosts are killed, and their disks are erased",
            self.size.hosts
        ))?;

        let (began, new_home) = (Instant::now(), home.join("new"));
        std::fs::create_dir(&new_home).map_err(failed)?;
        *cluster = Cluster::plan(&new_home, &self.size, tls)?;
        self.print(format!(
            "outrigger restore --from {} --to {moment} {}/cluster.toml",
            from.url,
            new_home.display()
        ))?;
        cluster
            .restore(RestoreRequest {
                from,
                to: Target::Time(moment),
                accepts_nearest: false,
                follows: false,
            })
            .await?;
        let (seconds, new_id) = (began.elapsed().as_secs_f64(), cluster.state().await?.cluster);
        self.print(format!(
            "the new cluster {new_id} serves at {} after {seconds:.1} s",
            cluster.coordinators().join(",")
        ))?;

        let found = scan(&client(cluster)?).await?;
        let lost = expected.iter().filter(|(key, value)| found.get(*key) != Some(value)).count();
        let extra = found.keys().filter(|key| !expected.contains_key(*key)).count();
        self.print(format!(
            "{} of {} rows are back with their values: {lost} lost, {extra} unexpected",
            expected.len() - lost,
            expected.len()
        ))?;
        let is_good = lost == 0 && extra == 0 && left < expected.len() && new_id != old_id;
        if self.options.json {
            print_json(&json!({
                "rows": expected.len(),
                "rows_after_mistake": left,
                "rows_lost": lost,
                "rows_unexpected": extra,
                "restored_to": moment.to_string(),
                "restore_seconds": seconds,
                "ok": is_good,
            }))?;
        }
        Ok(is_good)
    }

    /// Creates the cluster. The first rows reach its archive in a snapshot, and the others as log.
    async fn load_archived(
        &self,
        cluster: &mut Cluster,
        location: &Location,
        rows: &[Row],
    ) -> Result<(), Error> {
        cluster.create().await?;
        let (client, address) = (client(cluster)?, cluster.coordinators().join(","));
        let (first, rest) = rows.split_at(rows.len() / 3);
        let (second, third) = rest.split_at(first.len());
        load(&client, first).await?;
        self.print(format!(
            "{} hosts with {} contents hold {} rows",
            self.size.hosts,
            cluster.shards().len(),
            first.len()
        ))?;
        let mut settings =
            ArchiveSettings { location: Some(location.clone()), ..ArchiveSettings::default() };
        settings.options.interval = Duration::from_secs(1);
        cluster.command(&AdminRequest::SetArchiveSettings(settings.encode())).await?;
        self.print(archive::wait_restorable(&super::client(), &address, MAX_WAIT, false).await?)?;
        load(&client, second).await?;
        match admin_rpc::ask(
            &super::client(),
            &address,
            &AdminRequest::CreateRestorePoint("demo".to_owned()),
            MAX_WAIT,
        )
        .await?
        {
            AdminAnswer::Done { text } => {
                self.print(format!("{} more rows; {text}", second.len()))?
            }
            answer => return Err(cluster_error(&format!("no restore point: {answer:?}"))),
        }
        load(&client, third).await?;
        self.print(format!("{} more rows", third.len()))
    }

    /// Deletes rows, and waits until the archive has that. Returns how many are left.
    async fn delete_a_third(
        &self,
        cluster: &Cluster,
        rows: &BTreeMap<Bytes, Bytes>,
    ) -> Result<usize, Error> {
        let (client, mut deletions) = (client(cluster)?, JoinSet::new());
        for key in rows.keys().step_by(3).cloned() {
            deletions.spawn(client.begin(vec![Change::Delete { key }]).await.wait());
        }
        deletions
            .join_all()
            .await
            .into_iter()
            .try_for_each(|it| it.map(drop))
            .map_err(client_error)?;
        let (left, time) = (scan(&client).await?.len(), Time::now());
        self.print(format!(
            "MISTAKE: a third of the rows is deleted on all replicas; {left} of {} are left",
            rows.len()
        ))?;
        let address = cluster.coordinators().join(",");
        let is_archived = async || {
            Ok(archive::report(&super::client(), &address, MAX_WAIT)
                .await?
                .and_then(|it| it.restorable_until())
                >= Some(time))
        };
        cluster.wait("the archive does not get the deletions", MAX_WAIT, is_archived).await?;
        Ok(left)
    }
}

fn client(cluster: &Cluster) -> Result<Client, Error> {
    Client::new(ClientOptions {
        tls: super::client().tls().cloned(),
        coordinators: cluster.coordinators(),
        route: Route::ByKey,
        request_timeout: MAX_WAIT,
    })
    .map_err(Error::from)
}

fn client_error(error: ClientError) -> Error {
    cluster_error(&error.to_string())
}

async fn load(client: &Client, rows: &[Row]) -> Result<(), Error> {
    let rows = rows.iter().cloned().map(Ok);
    let report = run::run(
        client,
        rows,
        ROWS_IN_FLIGHT,
        RateLimiter::new(None),
        || LoadControl::Continue,
        |_, _| Ok(()),
    )
    .await?;
    report.first_error.map_or(Ok(()), |cause| Err(cluster_error(&cause)))
}

async fn scan(client: &Client) -> Result<BTreeMap<Bytes, Bytes>, Error> {
    let mut rows = BTreeMap::<Bytes, Bytes>::new();
    loop {
        let from =
            rows.keys().next_back().map(|last| [last, &[0][..]].concat()).unwrap_or_default();
        let request = Request::Scan {
            from: from.into(),
            limit: MAX_ROWS.try_into().unwrap_or(1),
            buckets: None,
        };
        match client.read(&request).await.map_err(client_error)? {
            Answer::Rows(page) if !page.is_empty() => rows.extend(page),
            _ => return Ok(rows),
        }
    }
}
