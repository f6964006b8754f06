//! Keeps one cached object up to date. A node may only watch Secrets and ConfigMaps by name.

use std::pin::pin;
use std::time::Duration;

use anyhow::{Result, bail};
use futures::TryStreamExt as _;
use http::Request;
use kube::Client;
use kube::api::WatchEvent;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{Cache, Key};
use crate::pools::{OBJECT_LISTS, WatchPermit};

/// The range of a watch's duration, as in client-go.
const WATCH_S: std::ops::Range<u64> = 300..600;
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between reads of an object that has no watch.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The range of the delay between two watches.
const DELAY_MS: std::ops::Range<u64> = 200..1_000;

/// Follows an object. Never returns.
pub(super) async fn run(cache: Cache, key: Key) {
    let mut has_failed = false;
    loop {
        let mut online = cache.online.subscribe();
        let followed = list_and_watch(&cache, &key).await;
        let had_failed = std::mem::replace(&mut has_failed, followed.is_err());
        if let Err(error) = followed {
            tracing::debug!(
                ?key,
                error = crate::chain(error),
                "failed to watch an object; retrying"
            );
            cache.store.lock().set_stale(&key);
            // During an outage, the node's Lease is retried often, and hundreds of watches rarely.
            let is_back = async {
                while had_failed && online.changed().await.is_ok() && !cache.is_online() {}
            };
            let _either = timeout(POLL_INTERVAL, is_back).await;
        }
        sleep(Duration::from_millis(rand::random_range(DELAY_MS))).await;
    }
}

/// Reads an object from the API, in the form in which it is cached.
pub(super) async fn get(client: &Client, key: &Key) -> Result<Vec<u8>> {
    match client
        .request(Request::get(format!("{}/{}", key.collection(), key.name)).body(Vec::new())?)
        .await
    {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(encode(Value::Null)),
        object => Ok(encode(object?)),
    }
}

/// Lists the object, and follows one watch to its end.
async fn list_and_watch(cache: &Cache, key: &Key) -> Result<()> {
    let uri = format!(
        "{}?fieldSelector=metadata.name%3D{}",
        key.collection(),
        key.name
    );
    let seconds = rand::random_range(WATCH_S);
    let (version, _permit) = loop {
        let (version, is_immutable) = list(cache, key, &uri).await?;
        if is_immutable {
            cache.store.lock().set_polled(key, false);
            // It can still be deleted and created again.
            sleep(Duration::from_secs(seconds)).await;
            return Ok(());
        }
        if let Some(permit) = WatchPermit::take(&key.namespace) {
            break (version, permit);
        }
        cache.store.lock().set_polled(key, true);
        sleep(POLL_INTERVAL).await;
    };
    cache.store.lock().set_polled(key, false);
    let request = Request::get(format!(
        "{uri}&watch=true&resourceVersion={version}&timeoutSeconds={seconds}"
    ));
    let watch = async {
        let mut events = pin!(
            cache
                .client
                .request_events(request.body(Vec::new())?)
                .await?
        );
        while let Some(event) = events.try_next().await? {
            let json = encode(match event {
                WatchEvent::Added(object) | WatchEvent::Modified(object) => object,
                WatchEvent::Deleted(_) => Value::Null,
                WatchEvent::Bookmark(_) => continue,
                WatchEvent::Error(status) => bail!("{}", status.message),
            });
            cache.store.lock().put(key, &json);
        }
        Ok(())
    };
    timeout(
        Duration::from_secs(seconds).saturating_add(LIST_TIMEOUT),
        watch,
    )
    .await?
}

/// Stores the object. Returns the list's resource version, and whether the object is immutable.
async fn list(cache: &Cache, key: &Key, uri: &str) -> Result<(String, bool)> {
    let _permit = OBJECT_LISTS.acquire(&key.namespace).await;
    let mut list: Value = timeout(
        LIST_TIMEOUT,
        cache.client.request(Request::get(uri).body(Vec::new())?),
    )
    .await??;
    let is_immutable = list["items"][0]["immutable"] == true;
    let json = encode(
        list.pointer_mut("/items/0")
            .map(Value::take)
            .unwrap_or_default(),
    );
    cache.store.lock().put(key, &json);
    Ok((
        list["metadata"]["resourceVersion"]
            .as_str()
            .unwrap_or_default()
            .to_owned(),
        is_immutable,
    ))
}

/// Encodes an object without most of its metadata, which can be as large as its data.
fn encode(mut object: Value) -> Vec<u8> {
    if let Some(meta) = object.get_mut("metadata") {
        *meta = json!({"namespace": meta["namespace"], "name": meta["name"], "uid": meta["uid"]});
    }
    object.to_string().into_bytes()
}
