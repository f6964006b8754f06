//! The connection map, from the nodes' flow events.

mod drawing;
mod flow;
mod graph;
mod layout;
mod traffic;

pub(crate) use self::drawing::draw;
pub(crate) use self::flow::NodeNames;
pub(crate) use self::traffic::{FlowCollector, Seen, Traffic};
