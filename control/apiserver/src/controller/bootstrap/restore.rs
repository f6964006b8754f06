//! Restores many objects at once.

use std::sync::Arc;

use futures::StreamExt;
use http::StatusCode;
use skep_rbac::Repair;
use skep_registry::{ApiObject, Registry, TypedObject, typed_ref};

use crate::object::Served;
use crate::options::Error;
use crate::response::status::ApiError;
use crate::storage::Target;
use crate::write::{self, DeleteOptions, Part, WriteOptions, Writer};

/// Concurrent writes. They share the store's syncs.
const WRITES_MAX: usize = 64;

/// Maximum attempts of a write that conflicts with other servers.
const ATTEMPTS_MAX: usize = 5;

/// Creates objects that are missing, and repairs the others.
pub(super) async fn ensure_all<T: ApiObject>(
    writer: &Writer,
    registry: &Arc<Registry>,
    objects: Vec<T>,
    repair: fn(&T, &T) -> Repair<T>,
) -> Result<(), Error> {
    let Some(served) = Served::find(registry, T::GROUP, T::VERSION, T::URL_PATH_SEGMENT) else {
        return Ok(());
    };
    let served = &served;
    let writes = objects.into_iter().map(|wanted| async move {
        let meta = wanted.metadata();
        let namespace = meta.namespace.clone();
        let name = meta.name.clone().unwrap_or_default();
        let target = Target {
            served: served.clone(),
            namespace,
            name,
        };
        let done = ensure(writer, &target, &wanted, repair).await;
        done.map_err(|error| Error::Bootstrap {
            kind: T::URL_PATH_SEGMENT,
            name: target.name,
            reason: error.to_string(),
        })
    });
    let done: Vec<Result<(), Error>> = futures::stream::iter(writes)
        .buffer_unordered(WRITES_MAX)
        .collect()
        .await;
    done.into_iter().collect()
}

async fn ensure<T: ApiObject>(
    writer: &Writer,
    target: &Target,
    wanted: &T,
    repair: fn(&T, &T) -> Repair<T>,
) -> Result<(), ApiError> {
    let options = WriteOptions::by_server();
    for _ in 0..ATTEMPTS_MAX {
        let stored = writer.storage.cache.get(&target.served, &target.key());
        let stored = stored.and_then(|it| it.decode(&target.served));
        let repaired = stored
            .as_deref()
            .and_then(typed_ref::<T>)
            .map(|it| repair(it, wanted));
        let done = match repaired {
            Some(Repair::Nothing) => return Ok(()),
            Some(Repair::Update(object)) => {
                let object = TypedObject(object);
                let mut change = |_: &_, _: &_| Ok(Box::new(object.clone()) as _);
                write::update(writer, &options, target, Part::Main, &mut change)
                    .await
                    .map(|_| true)
            }
            Some(Repair::Recreate(_)) => {
                write::delete(writer, &options, target, &DeleteOptions::default())
                    .await
                    .map(|_| false)
            }
            None => {
                let object = Box::new(TypedObject(wanted.clone()));
                let namespace = target.namespace.as_deref();
                write::create(writer, &options, &target.served, namespace, object)
                    .await
                    .map(|_| true)
            }
        };
        match done {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error) if matches!(error.code(), StatusCode::CONFLICT | StatusCode::NOT_FOUND) => {}
            Err(error) => return Err(error),
        }
        writer.storage.catch_up().await?;
    }
    Ok(())
}
