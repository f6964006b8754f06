//! Ends the work for a request whose response would be too large, or whose client has left.

use std::cell::Cell;
use std::io;

use serde::Serialize;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// The size of a node's response for `pods/network`. A larger one is an error.
#[doc(alias = "limit")]
const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// No row has fewer bytes of JSON, besides its names.
const ROW_BYTES_MIN: usize = 64;

/// The room that is left in a response.
pub(super) struct Budget {
    /// By the least size of the rows so far. `None` once they do not fit.
    bytes_left: Cell<Option<usize>>,
    client_left: CancellationToken,
}

struct Response<'a> {
    bytes: Vec<u8>,
    budget: &'a Budget,
}

impl Budget {
    pub(super) const fn new(client_left: CancellationToken) -> Self {
        Self {
            bytes_left: Cell::new(Some(RESPONSE_BYTES_MAX)),
            client_left,
        }
    }

    /// Charges rows before they are made. Returns whether the work may go on.
    pub(super) fn admit(&self, rows: usize, name_bytes: usize) -> bool {
        let bytes = rows * ROW_BYTES_MIN + name_bytes;
        self.bytes_left.update(|left| left?.checked_sub(bytes));
        self.bytes_left.get().is_some() && !self.client_left.is_cancelled()
    }

    /// The JSON of rows, which are made one at a time. `None` stands for rows that were refused.
    pub(super) fn encode_rows<T: Serialize>(
        &self,
        rows: Option<impl IntoIterator<Item = T>>,
    ) -> Result<String, Status> {
        let rows = rows.ok_or_else(too_large)?;
        self.write(|out| serde::Serializer::collect_seq(out, rows))
    }

    pub(super) fn encode(&self, value: &impl Serialize) -> Result<String, Status> {
        self.write(|out| value.serialize(out))
    }

    fn write(
        &self,
        write: impl FnOnce(&mut serde_json::Serializer<Response<'_>>) -> serde_json::Result<()>,
    ) -> Result<String, Status> {
        let mut out = serde_json::Serializer::new(Response {
            bytes: Vec::new(),
            budget: self,
        });
        // Messages always serialize, so the error is the writer's.
        write(&mut out).map_err(|_| too_large())?;
        String::from_utf8(out.into_inner().bytes).map_err(crate::status::internal)
    }
}

impl io::Write for Response<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // The token has a lock, so it is checked only when the buffer grows.
        let len = self.bytes.len() + bytes.len();
        let has_left = len > self.bytes.capacity() && self.budget.client_left.is_cancelled();
        if len > RESPONSE_BYTES_MAX || has_left {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.bytes.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn too_large() -> Status {
    Status::invalid_argument("the response is too large: ask for one Service or address")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;

    #[test]
    fn no_row_is_made_beyond_the_limit_or_after_the_client_has_left() {
        let client_left = CancellationToken::new();
        let budget = Budget::new(client_left.clone());
        let row = "x".repeat(1 << 20);
        let made = |count| {
            let mut made = 0;
            let rows = std::iter::repeat_n(&row, count).inspect(|_| made += 1);
            let is_ok = budget.encode_rows(Some(rows)).is_ok();
            (made, is_ok)
        };
        assert_eq!([made(7), made(20)], [(7, true), (8, false)]);

        assert!(budget.admit(1, 0));
        client_left.cancel();
        assert!(!budget.admit(1, 0));
        assert_eq!(made(7), (0, false));
    }

    #[test]
    fn only_rows_that_cannot_fit_are_refused() {
        let budget = Budget::new(CancellationToken::new());
        for empty in [
            budget.encode(&v1::Service::default()),
            budget.encode(&v1::Backend::default()),
            budget.encode(&v1::PolicyRow::default()),
            budget.encode(&v1::Identity::default()),
            budget.encode(&v1::Connection::default()),
        ] {
            assert!(empty.unwrap().len() >= ROW_BYTES_MIN);
        }
        assert!(budget.admit(1, RESPONSE_BYTES_MAX - ROW_BYTES_MIN));
        assert!(!budget.admit(0, 1));
    }
}
