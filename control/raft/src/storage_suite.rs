//! openraft's test suite for the log and the state machine.

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use crate::Options;
use crate::config::Config;
use crate::log::Log;
use crate::machine::Machine;
use crate::open::open_database;

struct Builder;

impl StoreBuilder<Config, Log, Machine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, Log, Machine), StorageError<Config>> {
        let dir = TempDir::new().unwrap();
        let opened = open_database(&Options::new(dir.path(), 0)).unwrap();
        Ok((
            dir,
            Log::new(opened.state.db().clone()).with_background_sync(u64::MAX),
            opened.machine,
        ))
    }
}

#[tokio::test]
async fn openrafts_storage_suite_passes() {
    Suite::test_all(Builder).await.unwrap();
}
