//! `skep net`: inspects the datapath of a node or of the whole cluster.
//!
//! The modules are layers. Each imports only from those below it, and `./x lint` fails on a cycle.
//!
//! | module | holds |
//! |---|---|
//! | `command_line` | the global flags, the list of commands, and the dispatch to one of them |
//! | `command` | one module for each command, with its arguments |
//! | `query` | the choice of nodes and rows; asking many nodes at once |
//! | `table` | the rows of each subject: how they are merged, searched and laid out |
//! | `output` | filters, merging, sorting and the output formats, for rows of any type |
//! | `transport` | connections to one node, to an archive, and to the API server |
//! | `name` | the syntax of object names |

mod command;
mod command_line;
mod name;
mod output;
mod query;
mod table;
mod transport;

pub(crate) use self::command::preview::read as read_objects;
pub(crate) use self::command_line::{NetArgs, run};
pub(crate) use self::output::printer::{Format, Printer};
pub(crate) use self::output::text::{Text, table};
pub(crate) use self::transport::chart::dial_stdio;
