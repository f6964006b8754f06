//! The ResourceClaim lifecycle, except for allocation, which the scheduler does (KEP-4381).

mod generate;
mod release;

use crate::context::Context;

pub(crate) async fn run(context: Context) {
    tokio::join!(generate::run(&context), release::run(&context));
}
