//! The life of ResourceClaims besides their allocation, which is the scheduler's (KEP-4381).

mod generate;
mod release;

use crate::context::Context;

/// Runs the controller until it is stopped.
pub(crate) async fn run(context: Context) {
    tokio::join!(generate::run(&context), release::run(&context));
}
