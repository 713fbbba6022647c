//! Directories and object stores, through the crate `object_store`.

#[cfg(feature = "cloud")]
mod cloud;
mod directory;

use std::path::PathBuf;

use bytes::Bytes;
use futures_util::{StreamExt, future, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode, UpdateVersion};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use crate::error::{ArchiveError, Result};
use crate::objects::{Condition, MAX_OBJECT_BYTES, Objects, Version};
use crate::redact;

pub(crate) struct Backend {
    store: PrefixStore<Box<dyn ObjectStore>>,
    directory: Option<PathBuf>,
    /// `None` only while this is dropped.
    runtime: Option<Runtime>,
    is_interrupted: watch::Sender<bool>,
}

impl Backend {
    pub(crate) fn open(url: &str) -> Result<Self> {
        let invalid = |cause: &dyn std::fmt::Display| {
            ArchiveError::Config(format!("{url}: {}", redact::message(&cause.to_string())))
        };
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let prefix = rest.split_once('/').unwrap_or_default().1;
        let prefix = Path::parse(prefix).map_err(|cause| invalid(&cause))?;
        let store: Box<dyn ObjectStore> = match scheme {
            "file" => Box::new(LocalFileSystem::new().with_fsync(true)),
            #[cfg(feature = "cloud")]
            _ => cloud::client(scheme, url).map_err(|cause| invalid(&cause))?,
            #[cfg(not(feature = "cloud"))]
            _ => return Err(invalid(&"build this program with the feature `cloud`")),
        };
        let runtime = Builder::new_current_thread().enable_all().max_blocking_threads(4).build();
        Ok(Self {
            store: PrefixStore::new(store, prefix),
            directory: (scheme == "file").then(|| rest.into()),
            runtime: Some(runtime.map_err(ArchiveError::local)?),
            is_interrupted: watch::Sender::new(false),
        })
    }

    fn run<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let interrupted = || ArchiveError::Unavailable("the request was interrupted".to_owned());
        let mut is_interrupted = self.is_interrupted.subscribe();
        self.runtime.as_ref().ok_or_else(interrupted)?.block_on(async {
            tokio::select! {
                biased;
                _ = is_interrupted.wait_for(|it| *it) => Err(interrupted()),
                result = request => result,
            }
        })
    }

    /// Works on files in another thread, so that a hanging mount can be interrupted.
    fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
    ) -> Result<T> {
        self.run(async {
            tokio::task::spawn_blocking(work).await.map_err(unavailable)?.map_err(unavailable)
        })
    }

    async fn fetch(&self, name: &str, max_bytes: u64) -> Result<Option<(Bytes, Version)>> {
        let found = match self.store.get(&name.into()).await {
            Err(Error::NotFound { .. }) => return Ok(None),
            found => found.map_err(unavailable)?,
        };
        let version =
            Version { tag: found.meta.e_tag.clone(), generation: found.meta.version.clone() };
        // LIMIT: the empty object fails its checksum, and so counts as corrupt.
        if found.meta.size > max_bytes.min(MAX_OBJECT_BYTES) {
            return Ok(Some((Bytes::new(), version)));
        }
        Ok(Some((found.bytes().await.map_err(unavailable)?, version)))
    }
}

impl Objects for Backend {
    fn write(&self, name: &str, bytes: Bytes, condition: Condition) -> Result<bool> {
        if let Some(root) = self.directory.clone() {
            let name = name.to_owned();
            return self.run_blocking(move || directory::write(&root, &name, &bytes, &condition));
        }
        let mode = match condition {
            Condition::Always => PutMode::Overwrite,
            Condition::Absent => PutMode::Create,
            Condition::Unchanged(Version { tag, generation }) => {
                PutMode::Update(UpdateVersion { e_tag: tag, version: generation })
            }
        };
        self.run(async {
            match self.store.put_opts(&name.into(), bytes.into(), mode.into()).await {
                Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => Ok(false),
                result => result.map(|_| true).map_err(unavailable),
            }
        })
    }

    fn read(&self, name: &str) -> Result<Option<(Bytes, Version)>> {
        Ok(self.run(self.fetch(name, MAX_OBJECT_BYTES))?.map(|(bytes, version)| {
            let version =
                if self.directory.is_some() { directory::version(&bytes) } else { version };
            (bytes, version)
        }))
    }

    fn read_many(&self, names: &[(&str, u64)]) -> Vec<Result<Option<Bytes>>> {
        let reads =
            names.iter().map(|it| async { Ok(self.fetch(it.0, it.1).await?.map(|it| it.0)) });
        let results = self.run(async { Ok(future::join_all(reads).await) });
        results.unwrap_or_else(|error| vec![Err(error); names.len()])
    }

    fn list(&self, directory: &str, found: &mut dyn FnMut(String)) -> Result<()> {
        self.run(async {
            let mut listing = self.store.list(Some(&directory.into()));
            while let Some(object) = listing.next().await {
                found(object.map_err(unavailable)?.location.into());
            }
            Ok(())
        })
    }

    fn delete(&self, names: Vec<String>) -> Result<()> {
        self.run(async {
            let paths = stream::iter(names).map(|name| Ok(name.into())).boxed();
            let mut results = self.store.delete_stream(paths);
            while let Some(result) = results.next().await {
                if !matches!(result, Err(Error::NotFound { .. })) {
                    result.map_err(unavailable)?;
                }
            }
            Ok(())
        })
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
    let root = std::iter::successors(error.source(), |it| it.source()).last();
    let text = match root.and_then(|root| root.downcast_ref::<std::io::Error>()) {
        Some(root) => format!("{}: {error}", root.kind()),
        None => error.to_string(),
    };
    ArchiveError::Unavailable(redact::message(&text.replace(char::is_control, " ")))
}
