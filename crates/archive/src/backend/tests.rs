//! Tests of object stores that hang, are slow or require new credentials, on a simulated clock.

use object_store::memory::InMemory;
use object_store::throttle::{ThrottleConfig, ThrottledStore};

use super::*;

const DAY: Duration = Duration::from_secs(86_400);

/// Returns a backend that gets these clients in turn, and the last one from then on.
fn backend(clients: Vec<Store>) -> Backend {
    let mut backend = Backend::open("file:///bucket", TIMEOUT).unwrap();
    let last = Arc::clone(clients.last().unwrap());
    let clients = Mutex::new(clients.into_iter());
    backend.connect = Arc::new(move || Ok(clients.lock().next().unwrap_or(Arc::clone(&last))));
    backend.directory = None;
    backend.runtime = Builder::new_current_thread().enable_all().start_paused(true).build().ok();
    backend
}

fn delayed(delay: Duration) -> Store {
    let config = ThrottleConfig {
        wait_get_per_call: delay,
        wait_put_per_call: delay,
        wait_list_per_entry: delay,
        ..ThrottleConfig::default()
    };
    Arc::new(ThrottledStore::new(InMemory::new(), config))
}

fn upload(backend: &Backend, name: &str, bytes: usize) -> bool {
    backend.write(name, vec![0; bytes].into(), Condition::Absent).is_ok()
}

#[test]
fn a_silent_store_fails_a_request_and_one_lost_request_does_not() {
    let silent = backend(vec![delayed(TIMEOUT)]);
    assert!(silent.read("a").unwrap_err().to_string().contains("timed out"));
    assert!(!upload(&silent, "a", 1));
    let unlucky = backend(vec![delayed(DAY), delayed(Duration::ZERO)]);
    assert!(upload(&unlucky, "a", 1));
    assert!(unlucky.read("a").unwrap().is_some());
}

#[test]
fn a_refused_request_is_repeated_with_a_new_client() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let refusing: Store = Arc::new(LocalFileSystem::new_with_prefix(&file).unwrap());
    assert!(!upload(&backend(vec![Arc::clone(&refusing)]), "a", 1));
    assert!(upload(&backend(vec![refusing, delayed(Duration::ZERO)]), "a", 1));
}

#[test]
fn large_uploads_get_the_time_that_a_slow_link_needs() {
    let slow = backend(vec![delayed(Duration::from_secs(30))]);
    assert_eq!(["a"; 3].map(|name| upload(&slow, name, 4 << 20)), [false, false, true]);
    assert!(upload(&slow, "b", 4 << 20));
}

#[test]
fn an_answer_may_take_long_while_its_parts_arrive() {
    let slow = backend(vec![delayed(Duration::from_secs(1))]);
    let mut count = 0;
    assert!((0..60).all(|name| upload(&slow, &format!("log/{name}"), 1)));
    slow.list("log", &mut |_| count += 1).unwrap();
    assert_eq!(count, 60);
}

#[test]
fn a_listing_has_the_size_of_each_object() {
    let store = backend(vec![delayed(Duration::ZERO)]);
    let mut listed = Vec::new();
    assert!(upload(&store, "log/emptied", 0));
    assert!(upload(&store, "log/whole", 1));
    store.list("log", &mut |object| listed.push((object.name, object.bytes))).unwrap();
    assert_eq!(listed, [("log/emptied".to_owned(), 0), ("log/whole".to_owned(), 1)]);
}
