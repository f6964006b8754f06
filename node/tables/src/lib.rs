//! Plans the changes that bring the kernel's tables to the desired state, and decodes them.
//!
//! [`Tables`] is the state of the service tables. For changes, it returns a [`Plan`]: first
//! backends go to a range that no service uses, then services are written, and last unused entries
//! are removed. The caller reports when a grace period has passed, and then old ranges are free.
//!
//! Maps that only add entries to each service, such as its source ranges, share one mechanism:
//! see the module `service_map`.
//!
//! [`PolicyPlan`] is the same for the policy tables, which have no ranges.
//!
//! Invariants:
//! * a row that a service uses is never written before a grace period after its last use;
//! * a plan is complete or fails: if a table is too small, the plan fails before anything is
//!   written ([`Full`]);
//! * [`Tables::restore`] from the kernel's tables gives the planned state, so that a restart
//!   changes nothing but the order of [edited](Tables::plan_edits) lists.

#![forbid(unsafe_code)]

mod addresses;
mod balancing;
mod browse;
mod decode;
mod difference;
mod field;
mod flags;
mod list;
mod plan;
mod policy;
mod policy_rows;
mod prefix;
mod range;
mod raw;
mod remote;
mod restore;
mod service_ids;
mod service_map;
mod show;
mod tables;
mod verify;

pub use balancing::{decode_algorithm, decode_phase, decode_row};
pub use browse::{
    MapCopies, NotListed, PAGE_ENTRIES_MAX, Page, PageEntry, RawMaps, Selection, browse,
};
pub use decode::{BackendRow, ServiceRow, decode_frontends, decode_services};
pub use difference::Difference;
pub use field::{Field, FieldKind};
pub use flags::flags_text;
pub use list::list_entries;
pub use plan::{Full, MapChanges, Plan};
pub use policy::{PolicyDump, PolicyPlan, encode, fits};
pub use policy_rows::{
    IdentityEntry, PolicyEntry, decode_identities, decode_policy, rule_text, verify_policy,
};
pub use range::{Range, Ranges};
pub use raw::{MapDump, RawEntry};
pub use remote::{RemoteDump, RemotePlan, plan_remotes, prefix_key};
pub use restore::Dump;
pub use service_map::{Order, fallback_keys, service_of_entry};
pub use show::{MapEntry, Show, client};
pub use tables::{Limits, Room, Tables, keys as frontend_keys, namespace_hash};
pub use verify::{verify_node_addresses, verify_services};
