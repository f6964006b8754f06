//! openraft's test suite for the log and the state machine.

use openraft::testing::{StoreBuilder, Suite};
use tempfile::TempDir;

use crate::Options;
use crate::config::{Config, StorageError};
use crate::log::Log;
use crate::machine::Machine;
use crate::open::open_database;

struct Builder;

impl StoreBuilder<Config, Log, Machine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, Log, Machine), StorageError> {
        let dir = TempDir::new().unwrap();
        let opened = open_database(&Options::new(dir.path(), 0)).unwrap();
        Ok((dir, Log::new(opened.state.db().clone()), opened.machine))
    }
}

#[test]
fn openrafts_storage_suite_passes() {
    Suite::test_all(Builder).unwrap();
}
