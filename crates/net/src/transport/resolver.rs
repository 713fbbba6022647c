//! A process-wide DNS cache, which keeps the last known addresses of each host name.
//!
//! A name keeps its addresses while lookups fail or hang, so a DNS outage does not cut off known
//! peers. Each lookup runs on its own thread, with at most one in progress per name. If a name has
//! cached addresses, callers wait only briefly for fresh ones. Otherwise they wait until the lookup
//! finishes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Condvar, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use outrigger_input::split_address;

use tokio::sync::Notify;

/// Time after which a name that is in use is looked up again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a connection waits for a look-up, from its start, if older addresses are known.
const CONNECT_WAIT: Duration = Duration::from_millis(20);
/// The same for [`Resolver::resolve_blocking`].
const BLOCKING_WAIT: Duration = Duration::from_millis(500);

type LookUp = dyn Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync;

/// A cache in front of a name service. Its methods take addresses as `host:port`.
pub struct Resolver {
    look_up: Box<LookUp>,
    names: Mutex<BTreeMap<String, Entry>>,
    retired: Mutex<BTreeSet<String>>,
    wake_threads: Condvar,
    wake_tasks: Notify,
}

#[derive(Default)]
struct Entry {
    addresses: Vec<IpAddr>,
    last_error: String,
    started: Option<Instant>,
    is_pending: bool,
}

impl Resolver {
    /// Returns the resolver of this process, which asks the operating system.
    #[must_use]
    pub fn system() -> &'static Arc<Self> {
        static SYSTEM: LazyLock<Arc<Resolver>> = LazyLock::new(|| {
            Resolver::new(|name| Ok((name, 0).to_socket_addrs()?.map(|at| at.ip()).collect()))
        });
        &SYSTEM
    }

    fn new(look_up: impl Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            look_up: Box::new(look_up),
            names: Mutex::default(),
            retired: Mutex::default(),
            wake_threads: Condvar::new(),
            wake_tasks: Notify::new(),
        })
    }

    /// Sets the addresses of a name until a look-up of it succeeds.
    pub fn remember(&self, name: &str, addresses: Vec<IpAddr>) {
        self.lock().entry(name.to_owned()).or_default().addresses = addresses;
    }

    /// Sets the addresses that this process must not contact, exactly as they are spelled. A peer
    /// has moved away from each, and whatever answers there now may be its copy.
    pub fn set_retired(&self, addresses: BTreeSet<String>) {
        *self.retired.lock().unwrap_or_else(PoisonError::into_inner) = addresses;
    }

    /// Returns whether an address is among those of [`Self::set_retired`].
    pub fn is_retired(&self, address: &str) -> bool {
        self.retired.lock().unwrap_or_else(PoisonError::into_inner).contains(address)
    }

    /// Returns whether this process was given this name to look up or to remember.
    pub fn knows(&self, name: &str) -> bool {
        self.lock().keys().any(|known| known.trim_end_matches('.').eq_ignore_ascii_case(name))
    }

    /// Returns the last known addresses at once, and starts a look-up if they are old.
    ///
    /// # Errors
    /// The address is malformed, or no look-up of its name has succeeded yet.
    pub fn last_known(self: &Arc<Self>, address: &str) -> io::Result<Vec<SocketAddr>> {
        self.refresh(address, REFRESH_INTERVAL, Duration::ZERO);
        self.cached(address)
    }

    /// Returns the addresses to connect to.
    ///
    /// # Errors
    /// As for [`Self::last_known`].
    pub async fn resolve(self: &Arc<Self>, address: &str) -> io::Result<Vec<SocketAddr>> {
        if let Some((name, wait)) = self.refresh(address, REFRESH_INTERVAL, CONNECT_WAIT) {
            let finished = async {
                loop {
                    let woken = self.wake_tasks.notified();
                    if !is_pending(&self.lock(), name) {
                        return;
                    }
                    woken.await;
                }
            };
            // If the lookup takes longer, the addresses that are cached have to do.
            tokio::time::timeout(wait, finished).await.ok();
        }

        self.cached(address)
    }

    /// Blocks while it looks the name up. A slow look-up yields the last known addresses.
    ///
    /// # Errors
    /// As for [`Self::last_known`].
    pub fn resolve_blocking(self: &Arc<Self>, address: &str) -> io::Result<Vec<SocketAddr>> {
        if let Some((name, wait)) = self.refresh(address, Duration::ZERO, BLOCKING_WAIT) {
            let is_unanswered = |names: &mut BTreeMap<_, _>| is_pending(names, name);
            drop(self.wake_threads.wait_timeout_while(self.lock(), wait, is_unanswered));
        }
        self.cached(address)
    }

    /// Starts a look-up if one is due. While one is pending, returns the name and how long to wait.
    fn refresh<'a>(
        self: &Arc<Self>,
        address: &'a str,
        max_age: Duration,
        max_wait: Duration,
    ) -> Option<(&'a str, Duration)> {
        let (name, _) = split_address(address)?;
        if is_numeric(name) {
            return None;
        }

        let mut names = self.lock();
        let entry = names.entry(name.to_owned()).or_default();
        if !entry.is_pending && entry.started.is_none_or(|at| at.elapsed() >= max_age) {
            let resolver = Arc::clone(self);
            let name = name.to_owned();
            let thread = std::thread::Builder::new().name("resolve".to_owned());
            entry.is_pending = thread.spawn(move || resolver.run_look_up(name)).is_ok();
            entry.started = Some(Instant::now());
        }

        let max_wait = if entry.addresses.is_empty() { Duration::MAX } else { max_wait };
        let wait = max_wait.checked_sub(entry.started?.elapsed())?;
        entry.is_pending.then_some((name, wait))
    }

    fn run_look_up(&self, name: String) {
        let found = (self.look_up)(&name);
        let mut names = self.lock();
        let entry = names.entry(name.clone()).or_default();
        let was_resolved = entry.last_error.is_empty() && !entry.addresses.is_empty();
        entry.is_pending = false;
        match &found {
            Ok(addresses) => {
                entry.addresses.clone_from(addresses);
                entry.last_error.clear();
            }
            Err(error) => entry.last_error = error.to_string(),
        }
        drop(names);

        self.wake_threads.notify_all();
        self.wake_tasks.notify_waiters();
        if was_resolved && let Err(error) = found {
            tracing::warn!(%name, %error, "a name cannot be resolved; using its last addresses");
        }
    }

    fn cached(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        let Some((name, port)) = split_address(address) else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "invalid socket address"));
        };
        if is_numeric(name) {
            return Ok((name, port).to_socket_addrs()?.collect());
        }

        let mut names = self.lock();
        let entry = names.entry(name.to_owned()).or_default();
        if entry.addresses.is_empty() {
            let cause = match entry.last_error.as_str() {
                "" => "the name service has not answered",
                error => error,
            };
            let text = format!("the name {name} cannot be resolved here ({cause})");
            return Err(io::Error::new(io::ErrorKind::NotFound, text));
        }
        Ok(entry.addresses.iter().map(|ip| SocketAddr::new(*ip, port)).collect())
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_pending(names: &BTreeMap<String, Entry>, name: &str) -> bool {
    names.get(name).is_some_and(|entry| entry.is_pending)
}

/// Returns whether a host is an IP address, possibly with a zone.
fn is_numeric(host: &str) -> bool {
    host.split('%').next().is_some_and(|ip| ip.parse::<IpAddr>().is_ok())
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_name_keeps_its_addresses_while_look_ups_hang_or_fail() {
        let (answer, answers) = mpsc::channel();
        let answers = Mutex::new(answers);
        let resolver = Resolver::new(move |_| {
            answers.lock().unwrap().recv().ok().flatten().ok_or_else(|| io::Error::other("down"))
        });
        let [old, new] = [1, 2].map(|host| SocketAddr::from(([10, 0, 0, host], 6000)));
        answer.send(None).unwrap();
        let error = resolver.resolve("sdw2:6000").await.unwrap_err().to_string();
        assert_eq!(error, "the name sdw2 cannot be resolved here (down)");

        let error = resolver.last_known("sdw1:6000").unwrap_err().to_string();
        assert!(error.ends_with("(the name service has not answered)"), "{error}");
        resolver.remember("sdw1", vec![old.ip()]);
        assert_eq!(resolver.last_known("sdw1:6000").unwrap(), [old]);
        assert_eq!(resolver.resolve("sdw1:6000").await.unwrap(), [old]);
        answer.send(None).unwrap();
        drop(resolver.wake_threads.wait_while(resolver.lock(), |names| is_pending(names, "sdw1")));
        assert_eq!(resolver.resolve_blocking("sdw1:6000").unwrap(), [old]);

        answer.send(Some(vec![new.ip()])).unwrap();
        drop(resolver.wake_threads.wait_while(resolver.lock(), |names| is_pending(names, "sdw1")));
        assert_eq!(resolver.last_known("sdw1:6000").unwrap(), [new]);
    }
}
