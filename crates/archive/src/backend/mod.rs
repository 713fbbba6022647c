//! Storage backend for directories and object stores, built on the crate `object_store`.
//!
//! A request times out when it stops making progress, so a slow transfer can still finish. The
//! retry uses a new client, which also picks up renewed credentials and certificates.

#[cfg(feature = "cloud")]
mod aws;
#[cfg(feature = "cloud")]
mod cloud;
mod directory;
#[cfg(feature = "cloud")]
mod http;
#[cfg(feature = "cloud")]
mod profile;
mod reserve;
#[cfg(test)]
mod tests;

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, future, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode, UpdateVersion};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};
use xxhash_rust::xxh3::xxh3_64;

use crate::error::{ArchiveError, Result};
use crate::objects::{Condition, Listed, MAX_OBJECT_BYTES, Objects, Version};
use crate::redact;

/// The default time after which a request that makes no progress fails.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(12);
/// A client is replaced at this age, so that new credentials are in use before the old ones expire.
const MAX_CLIENT_AGE: Duration = Duration::from_secs(300);
/// The range of the extra time for each MiB of an upload, whose progress the client does not show.
const MIN_PACE: Duration = Duration::from_millis(500);
const MAX_PACE: Duration = Duration::from_secs(128);
/// The extra time for each object of a deletion. One request deletes up to a thousand.
const DELETION_TIME: Duration = Duration::from_millis(30);

/// Google Cloud Storage and Cloudflare R2 take one write a second to a name.
const REWRITE_PAUSE: Duration = Duration::from_millis(1_100);

type Store = Arc<dyn ObjectStore>;

tokio::task_local! {
    /// Lets the HTTP client report progress to the attempt that it works for.
    static PROGRESS: Arc<Notify>;
}

pub(crate) struct Backend {
    url: String,
    connect: Arc<dyn Fn() -> Result<Store> + Send + Sync>,
    /// The client, and when it was made.
    client: Mutex<Option<(Store, Instant)>>,
    directory: Option<PathBuf>,
    timeout: Duration,
    /// The extra time for each MiB of the next upload.
    pace: Mutex<Duration>,
    /// `None` only while this is dropped.
    runtime: Option<Runtime>,
    is_interrupted: watch::Sender<bool>,
}

/// One attempt at a request.
struct Attempt<'a> {
    store: Store,
    /// Signals that part of the response has arrived, which restarts the timeout.
    progress: &'a Notify,
}

impl Attempt<'_> {
    async fn fetch(&self, name: &str, max_bytes: u64) -> Result<Option<(Bytes, Version)>> {
        let found = match self.store.get(&name.into()).await {
            Err(Error::NotFound { .. }) => return Ok(None),
            Err(error) if is_cold(&error) => {
                return Err(ArchiveError::Cold { object: name.to_owned() });
            }
            found => found.map_err(unavailable)?,
        };
        let version =
            Version { tag: found.meta.e_tag.clone(), generation: found.meta.version.clone() };

        // LIMIT: the empty object fails its checksum, and so counts as corrupt.
        let size = found.meta.size;
        if size > max_bytes.min(MAX_OBJECT_BYTES) {
            return Ok(Some((Bytes::new(), version)));
        }

        let parts = match found.payload {
            // The stream of `object_store` would change threads for every 8 KiB.
            object_store::GetResultPayload::File(file, _) => {
                directory::parts(file, size).map(|part| part.map_err(unavailable)).boxed()
            }
            _ => found.into_stream().map(|part| part.map_err(unavailable)).boxed(),
        };
        let parts = parts.inspect(|_| self.progress.notify_one());
        Ok(Some((object_store::collect_bytes(parts, Some(size)).await?, version)))
    }

    /// Asks for one byte of an object. Its metadata would be served from cold storage too.
    async fn is_cold(&self, name: &str) -> Result<bool> {
        match self.store.get_range(&name.into(), 0..1).await {
            Ok(_) | Err(Error::NotFound { .. } | Error::NotModified { .. }) => Ok(false),
            Err(error) if is_cold(&error) => Ok(true),
            Err(error) => Err(unavailable(error)),
        }
    }
}

/// Looks for the error codes of S3 and Azure, which the client passes on only within its message.
fn is_cold(error: &Error) -> bool {
    let message = error.to_string();
    ["InvalidObjectState", "BlobArchived"].iter().any(|code| message.contains(code))
}

fn connect(url: &str) -> Result<Store> {
    let invalid = |cause: &dyn std::fmt::Display| {
        ArchiveError::Config(format!("{url}: {}", redact::message(&cause.to_string())))
    };
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let (_bucket, prefix) = rest.split_once('/').unwrap_or_default();
    let prefix = Path::parse(prefix).map_err(|cause| invalid(&cause))?;

    let store: Box<dyn ObjectStore> = match scheme {
        "file" => Box::new(LocalFileSystem::new().with_fsync(true)),
        #[cfg(feature = "cloud")]
        _ => cloud::client(scheme, url).map_err(|cause| invalid(&cause))?,
        #[cfg(not(feature = "cloud"))]
        _ => return Err(ArchiveError::NeedsCloud { url: redact::url(url) }),
    };
    Ok(Arc::new(PrefixStore::new(store, prefix)))
}

impl Backend {
    pub(crate) fn open(url: &str, timeout: Duration) -> Result<Self> {
        let directory = url.strip_prefix("file://").map(PathBuf::from);
        let owned = url.to_owned();

        // Credentials may appear later, and finding them may hang. Other errors are final.
        if directory.is_some() {
            connect(url)?;
        }

        let runtime = Builder::new_current_thread().enable_all().max_blocking_threads(4).build();
        Ok(Self {
            url: url.trim_end_matches('/').to_owned(),
            connect: Arc::new(move || connect(&owned)),
            client: Mutex::default(),
            directory,
            timeout,
            pace: Mutex::new(MIN_PACE),
            runtime: Some(
                runtime.map_err(ArchiveError::file("the runtime of the archive".as_ref()))?,
            ),
            is_interrupted: watch::Sender::new(false),
        })
    }

    async fn store(&self) -> Result<Store> {
        let known = self.client.lock().clone();
        if let Some((store, created)) = known
            && created.elapsed() < MAX_CLIENT_AGE
        {
            return Ok(store);
        }

        let connect = Arc::clone(&self.connect);
        let store = spawn_blocking(move || connect()).await.map_err(unavailable)??;
        *self.client.lock() = Some((Arc::clone(&store), Instant::now()));
        Ok(store)
    }

    /// Makes one attempt at a request. Returns `None` if it makes no progress for `limit`.
    fn attempt<T>(
        &self,
        limit: Duration,
        request: &mut impl AsyncFnMut(Attempt<'_>) -> Result<T>,
    ) -> Option<Result<T>> {
        let interrupted = || ArchiveError::Unavailable("the request was interrupted".to_owned());
        let mut is_interrupted = self.is_interrupted.subscribe();
        let progress = &Arc::new(Notify::new());
        let answer = async { request(Attempt { store: self.store().await?, progress }).await };
        let answer = PROGRESS.scope(Arc::clone(progress), answer);
        // Ends when the request has made no progress for a whole `limit`.
        let silence = async { while timeout(limit, progress.notified()).await.is_ok() {} };
        let result = self.runtime.as_ref()?.block_on(async {
            tokio::select! {
                biased;
                _ = is_interrupted.wait_for(|is_set| *is_set) => Some(Err(interrupted())),
                result = answer => Some(result),
                () = silence => None,
            }
        });

        // The client may be the cause of a failure, so the next attempt gets a new one.
        if !matches!(result, Some(Ok(_))) {
            *self.client.lock() = None;
        }
        result
    }

    /// Makes two attempts, which share the timeout. Each gets `extra` time for work that reports no
    /// progress.
    fn try_twice<T>(
        &self,
        extra: Duration,
        request: &mut impl AsyncFnMut(Attempt<'_>) -> Result<T>,
    ) -> Option<Result<T>> {
        // A mounted file system retries lost requests by itself.
        if self.directory.is_some() {
            return self.attempt(self.timeout + extra, request);
        }

        match self.attempt(self.timeout / 3 + extra, request) {
            Some(Ok(answer)) => Some(Ok(answer)),
            _ => self.attempt(self.timeout * 2 / 3 + extra, request),
        }
    }

    fn run<T>(
        &self,
        extra: Duration,
        mut request: impl AsyncFnMut(Attempt<'_>) -> Result<T>,
    ) -> Result<T> {
        self.try_twice(extra, &mut request).unwrap_or_else(|| Err(self.silence()))
    }

    fn silence(&self) -> ArchiveError {
        let Self { url, timeout, .. } = self;
        ArchiveError::Unavailable(format!("{url} timed out: no answer within {timeout:?}"))
    }

    async fn put(
        &self,
        store: Store,
        name: &str,
        bytes: Bytes,
        condition: Condition,
    ) -> Result<bool> {
        if let Some(root) = self.directory.clone() {
            let name = name.to_owned();
            let write = spawn_blocking(move || directory::write(&root, &name, &bytes, &condition));
            return write.await.map_err(unavailable)?.map_err(unavailable);
        }

        let mode = match condition {
            Condition::Always => PutMode::Overwrite,
            Condition::Absent => PutMode::Create,
            Condition::Unchanged(Version { tag, generation }) => {
                PutMode::Update(UpdateVersion { e_tag: tag, version: generation })
            }
        };

        match store.put_opts(&name.into(), bytes.into(), mode.into()).await {
            Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => Ok(false),
            Err(error) => Err(unavailable(error)),
            Ok(_) => Ok(true),
        }
    }
}

impl Objects for Backend {
    fn write(&self, name: &str, bytes: Bytes, condition: Condition) -> Result<bool> {
        let mebibytes = bytes.len() as f64 / f64::from(1 << 20);
        let pace = *self.pace.lock();

        // A small object tells nothing about the speed of the link.
        let set_pace = |extra: Duration| {
            if bytes.len() >= 64 << 10 {
                *self.pace.lock() = extra.div_f64(mebibytes).clamp(MIN_PACE, MAX_PACE);
            }
        };

        let mut put = async |attempt: Attempt<'_>| {
            let began = Instant::now();
            let is_written =
                self.put(attempt.store, name, bytes.clone(), condition.clone()).await?;
            if is_written {
                set_pace((began.elapsed() * 4).saturating_sub(self.timeout / 3));
            }
            Ok(is_written)
        };
        if let Some(result) = self.try_twice(pace.mul_f64(mebibytes), &mut put) {
            return result;
        }

        // The link may be slow, so allow more time in the next round. An outage does not keep
        // raising the allowance, because each round begins with a read, which fails first.
        set_pace(pace.mul_f64(mebibytes * 4.0));
        Err(self.silence())
    }

    fn read(&self, name: &str) -> Result<Option<(Bytes, Version)>> {
        let found =
            self.run(Duration::ZERO, async |attempt| attempt.fetch(name, u64::MAX).await)?;
        let Some((bytes, mut version)) = found else { return Ok(None) };
        if self.directory.is_some() {
            version = directory::version(&bytes);
        }
        Ok(Some((bytes, version)))
    }

    fn read_many(&self, names: &[(&str, u64)]) -> Vec<Result<Option<Bytes>>> {
        let all = self.run(Duration::ZERO, async |attempt| {
            let reads = names.iter().map(async |(name, limit)| {
                match attempt.fetch(name, *limit).await {
                    // An object in cold storage says nothing about the others.
                    Err(cold @ ArchiveError::Cold { .. }) => Ok(Err(cold)),
                    found => Ok(Ok(found?.map(|(bytes, _)| bytes))),
                }
            });
            future::try_join_all(reads).await
        });
        all.unwrap_or_else(|error| vec![Err(error); names.len()])
    }

    fn list(&self, directory: &str, found: &mut dyn FnMut(Listed)) -> Result<()> {
        self.run(Duration::ZERO, async |Attempt { store, progress }| {
            let mut listing = store.list(Some(&directory.into()));
            while let Some(object) = listing.next().await {
                let object = object.map_err(unavailable)?;
                let written_at = object.last_modified.timestamp();
                found(Listed { name: object.location.into(), bytes: object.size, written_at });
                progress.notify_one();
            }
            Ok(())
        })
    }

    fn find_cold<'a>(&self, names: &[&'a str]) -> Result<Vec<&'a str>> {
        if self.directory.is_some() {
            return Ok(Vec::new());
        }

        let answers = self.run(Duration::ZERO, async |attempt| {
            future::try_join_all(names.iter().map(|name| attempt.is_cold(name))).await
        })?;
        Ok(names
            .iter()
            .zip(answers)
            .filter(|(_, is_cold)| *is_cold)
            .map(|(name, _)| *name)
            .collect())
    }

    fn pause_before_rewrite(&self) {
        if self.directory.is_none() {
            // If this is interrupted, the next request reports that.
            drop(self.run(REWRITE_PAUSE, async |_| {
                tokio::time::sleep(REWRITE_PAUSE).await;
                Ok(())
            }));
        }
    }

    fn delete(&self, names: Vec<String>) -> Result<()> {
        let extra = DELETION_TIME.mul_f64(names.len().min(1000) as f64);
        self.run(extra, async |Attempt { store, progress }| {
            let paths = stream::iter(names.clone()).map(|name| Ok(name.into())).boxed();
            let mut results = store.delete_stream(paths);
            while let Some(result) = results.next().await {
                match result {
                    Ok(_) | Err(Error::NotFound { .. }) => {}
                    Err(error) => return Err(unavailable(error)),
                }
                progress.notify_one();
            }
            Ok(())
        })
    }

    fn release_reserve(&self) -> bool {
        let Some(root) = &self.directory else { return false };

        let released = self.run(Duration::ZERO, async |_| {
            let root = root.clone();
            let release = move || reserve::release(&root, reserve::Reserve::Deletion);
            spawn_blocking(release).await.map_err(unavailable)
        });
        released.is_ok()
    }

    fn place(&self) -> Option<u64> {
        let Some(root) = &self.directory else { return Some(xxh3_64(self.url.as_bytes())) };

        // The path does not identify the location: a copy on another host often has the same path,
        // while a mount of the original often has a different one.
        let found = self.run(Duration::ZERO, async |_| {
            let root = root.clone();
            spawn_blocking(move || root.metadata()).await.map_err(unavailable)
        });
        match found {
            Ok(Ok(metadata)) => Some(metadata.ino()),
            _ => None,
        }
    }

    fn interrupt(&self) {
        self.is_interrupted.send_replace(true);
    }
}

impl Drop for Backend {
    fn drop(&mut self) {
        // This neither waits for a hanging mount, nor panics inside another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Describes an error with its root cause, which HTTP clients leave out.
fn unavailable(error: impl std::error::Error) -> ArchiveError {
    let root = std::iter::successors(error.source(), |cause| cause.source()).last();
    let mut text = error.to_string();
    if let Some(root) = root.map(ToString::to_string)
        && !text.contains(&root)
    {
        // The TLS library's error arrives inside of several others, as text.
        let advice = if root.contains("certificate") {
            " (name a private authority in AWS_CA_BUNDLE or SSL_CERT_FILE)"
        } else {
            ""
        };
        text = format!("{root}{advice}: {text}");
    }

    ArchiveError::Unavailable(redact::message(&text.replace(char::is_control, " ")))
}
