use std::sync::atomic::{AtomicUsize, Ordering};

use kube::client::Body;
use serde_json::{Value, json};

use super::store::{ENTRY_BYTES, NAMESPACE_CACHE_BYTES_MAX};
use super::*;

const CACHED: &[u8] = br#"{"from": "cache"}"#;

/// A cache without watches. Its API server answers the first `answers` requests, and then hangs.
fn open(dir: &Path, answers: usize) -> (Cache, Arc<AtomicUsize>) {
    let requests = Arc::new(AtomicUsize::new(0));
    let stop = CancellationToken::new();
    let counted = Arc::clone(&requests);
    let server = tower::service_fn(move |_: http::Request<Body>| {
        let hangs = counted.fetch_add(1, Ordering::Relaxed) >= answers;
        async move {
            if hangs {
                std::future::pending::<()>().await;
            }
            http::Response::builder().body(Body::from(br#"{"from": "api"}"#.to_vec()))
        }
    });
    stop.cancel();
    (
        Cache::open_mounted(dir, kube::Client::new(server, "n"), stop).unwrap(),
        requests,
    )
}

/// Tracks a new pod that refers to the Secret `s`, and returns it with that key.
fn track(cache: &Cache, namespace: &str, name: &str) -> (Arc<Pod>, Key) {
    let metadata = json!({"namespace": namespace, "name": name, "uid": name});
    let spec = json!({"containers": [], "imagePullSecrets": [{"name": "s"}]});
    let pod =
        Arc::new(skep_codec::from_value(json!({"metadata": metadata, "spec": spec})).unwrap());
    cache.track(&pod, false);
    (Arc::clone(&pod), Key::new(&pod, Kind::Secret, "s").unwrap())
}

async fn source(cache: &Cache, pod: &Pod) -> Value {
    cache
        .get::<Value>(pod, Kind::Secret, "s")
        .await
        .unwrap()
        .unwrap()["from"]
        .take()
}

#[tokio::test(start_paused = true)]
async fn only_a_new_pod_or_a_failed_watch_causes_a_request() {
    let dir = tempfile::tempdir().unwrap();
    let (cache, requests) = open(dir.path(), 2);
    let (pod, key) = track(&cache, "n", "a");
    for (is_stale, from, count) in [
        (false, "api", 1),
        (false, "cache", 1),
        (true, "api", 2),
        (true, "cache", 3),
        (true, "cache", 3),
    ] {
        cache.store.lock().put(&key, CACHED);
        if is_stale {
            cache.store.lock().set_stale(&key);
        }
        assert_eq!(
            (source(&cache, &pod).await, requests.load(Ordering::Relaxed)),
            (from.into(), count)
        );
    }
    assert_eq!(
        cache
            .get::<Value>(&pod, Kind::Secret, "not a name")
            .await
            .unwrap(),
        None
    );
}

#[tokio::test]
async fn a_slow_read_does_not_replace_a_watch_event() {
    let dir = tempfile::tempdir().unwrap();
    let (cache, _) = open(dir.path(), 0);
    let (_, key) = track(&cache, "n", "a");
    let mut store = cache.store.lock();
    let before = store.look_up("a", &key).generation;
    store.put(&key, CACHED);
    store.put_unless_changed(&key, b"null", before);
    assert_eq!(store.read(&key).unwrap(), CACHED);
}

#[tokio::test(start_paused = true)]
async fn the_next_daemon_keeps_the_objects_of_prepared_pods_until_the_last_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let (cache, _) = open(dir.path(), 0);
    for (namespace, name, is_prepared) in
        [("n", "a", true), ("n", "b", true), ("other", "c", false)]
    {
        let (_, key) = track(&cache, namespace, name);
        cache.store.lock().put(&key, CACHED);
        cache.set_prepared(name, is_prepared);
    }
    let (next, _) = open(dir.path(), 0);
    next.forget("a");
    let [pod] = next.pods().try_into().unwrap();
    assert_eq!(source(&next, &pod).await, "cache");
    next.forget("b");
    assert_eq!(
        std::fs::read_dir(dir.path().join(CACHE_DIR).join(FILES_DIR))
            .unwrap()
            .count(),
        0
    );
}

#[tokio::test]
async fn an_object_beyond_the_limit_is_read_from_the_api_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (cache, _) = open(dir.path(), usize::MAX);
    let [(pod, key), (_, other)] =
        [("n", "a"), ("other", "b")].map(|(namespace, name)| track(&cache, namespace, name));
    let room = NAMESPACE_CACHE_BYTES_MAX - 2 * ENTRY_BYTES;
    source(&cache, &pod).await;
    for (bytes, incomplete) in [(room, ""), (room + 1, "n/a")] {
        let mut store = cache.store.lock();
        store.put(&key, &vec![b' '; bytes]);
        store.put(&other, CACHED);
        store.save_summary(true);
        assert_eq!(
            CacheSummary::read(dir.path())
                .unwrap()
                .incomplete_pods
                .concat(),
            incomplete
        );
    }
    assert_eq!(source(&cache, &pod).await, "api");
}
