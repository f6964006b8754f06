//! The routing table, and the sharing of its lookups among namespaces.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use http::StatusCode;
use http::request::Parts;
use parking_lot::{RwLock, RwLockReadGuard};
use skep_fair::FairPool;
use skep_httproute::{MATCH_STEPS_MAX, Matched, Open, Table, Unrouted};

use crate::access::retry_later;
use crate::connection::Connection;
use crate::forward::Local;
use crate::state::State;

/// The steps of matching that a request gets on a worker: about what forwarding it takes.
const WORKER_STEPS: usize = 1 << 13;

/// Two copies of the table, which share their parts. Requests read one while the other changes, so
/// they never wait for a change.
pub(crate) struct Tables {
    copies: [RwLock<Table<State>>; 2],
    active: AtomicUsize,
    /// The threads for lookups that are too expensive for a worker.
    slow: FairPool,
}

impl Tables {
    /// A namespace gets half as many threads for expensive lookups as there are `workers`.
    pub(crate) fn new(workers: usize) -> Self {
        let permits = workers.max(2);
        let slow = FairPool::new(skep_shares::SLOW_MATCHES.with_permits(permits));
        Self {
            copies: Default::default(),
            active: AtomicUsize::new(0),
            slow,
        }
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Table<State>> {
        loop {
            match self.copies[self.active.load(Ordering::Acquire)].try_read() {
                Some(table) => return table,
                // The other copy has just become the active one.
                None => std::hint::spin_loop(),
            }
        }
    }

    /// Applies a change to both copies. Only one thread may call it.
    pub(crate) fn change(&self, change: impl Fn(&mut Table<State>)) {
        let apply = |index: usize| {
            let mut table = self.copies[index].write();
            skep_supervisor::fail_stop("ingress routes", || change(&mut table));
        };
        // Change the idle copy, switch the readers to it, then change the other one.
        let former = self.active.load(Ordering::Acquire);
        apply(1 - former);
        self.active.store(1 - former, Ordering::Release);
        apply(former);
    }

    /// Finds the listener and the rule of a request. An expensive lookup is repeated on another
    /// thread, at the cost of the namespace that has the rules.
    pub(crate) async fn route(
        &'static self,
        connection: &Arc<Connection>,
        host: &str,
        head: &Parts,
    ) -> Result<(Open<State>, Matched<State>), Local> {
        let find = move |on: &Connection, host: &str, head: &Parts, steps| {
            let table = self.read();
            let (open, matched) = table.route(
                &on.port.socket,
                on.server_name.as_deref(),
                host,
                head,
                steps,
            )?;
            Ok((open.clone(), matched))
        };

        let mut found = find(connection, host, head, WORKER_STEPS);
        if let Err(Unrouted::Exhausted(namespace)) = &found {
            let permit = self.slow.acquire(namespace).await.map_err(|_| {
                skep_https::count_refusal("ingress matching", "full");
                retry_later(StatusCode::SERVICE_UNAVAILABLE, None)
            })?;
            let connection = Arc::clone(connection);
            let host = host.to_owned();
            let head = head.clone();
            let slow = permit.run(move || find(&connection, &host, &head, MATCH_STEPS_MAX));
            found = slow.await.ok_or(StatusCode::INTERNAL_SERVER_ERROR)?;
        }

        found.map_err(|unrouted| match unrouted {
            Unrouted::Status(status) => status.into(),
            Unrouted::Exhausted(_) => {
                skep_https::count_refusal("ingress matching", "steps");
                let text = Some(
                    "the rules of this host are too expensive to match for this request\n"
                        .to_owned(),
                );
                Local {
                    text,
                    ..StatusCode::INTERNAL_SERVER_ERROR.into()
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use skep_httproute::{Compiled, Part};

    use super::*;

    #[test]
    fn the_table_can_be_read_while_it_changes() {
        let tables = Tables::new(1);
        let seen = RefCell::new(Vec::new());
        let compiled = Arc::new(Compiled::new(
            Part::default(),
            State::new(&Part::default(), Arc::default()),
        ));
        tables.change(|table| {
            table.insert("a", Arc::clone(&compiled));
            seen.borrow_mut().push(tables.read().get("a").is_some());
        });
        tables.change(|_| seen.borrow_mut().push(tables.read().get("a").is_some()));
        assert_eq!(seen.into_inner(), [false, true, true, true]);
    }
}
