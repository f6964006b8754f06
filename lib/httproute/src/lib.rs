//! The routing rules of Gateways and Ingresses, and their evaluation.
//!
//! The control plane translates each Gateway, ListenerSet, route and Ingress into a [`Part`]. A
//! proxy holds all parts in a [`Table`], which finds the rule of a request and the certificate of a
//! connection. Matches and filters follow the Gateway API.
//!
//! Invariants:
//! * a change of one part touches only the hostnames that it names;
//! * a lookup does not depend on the number of hostnames, exact paths or prefixes;
//! * compiling a part and matching a request have budgets, beyond which no other rule takes over;
//! * the order of rules does not depend on the order in which parts arrive;
//! * a backend gets the path that was matched ([`normalize`]), unless a filter rewrites it.

#![forbid(unsafe_code)]

mod certificate;
mod closed;
mod compiled;
mod cors;
mod filter;
mod hostname;
mod matched;
mod matcher;
mod part;
mod path;
mod rewrite;
mod table;
#[cfg(test)]
mod tests;
mod trace;

pub use certificate::{certified_key, trust_anchors};
pub use closed::PART_ENTRIES_MAX;
pub use compiled::Compiled;
pub use filter::{Filter, Origin};
pub use hostname::intersects;
pub use matched::{CanaryChoice, Matched};
pub use matcher::{Match, ValueMatch, compile_budget};
pub use part::{
    Backend, BackendTls, Certificate, ClientValidation, Frontend, Listener, Mirror, Mode,
    NAMESPACE, PART_KEY, PROXY_ANNOTATION, PROXY_PORTS, Part, REPORT_ANNOTATION, Report, Route,
    Rule, Socket, Target,
};
pub use path::{canonical, is_resolved, normalize};
pub use table::{MATCH_STEPS_MAX, Open, Table, Unrouted};
pub use trace::{Trace, TraceRequest, TracedBackend};
