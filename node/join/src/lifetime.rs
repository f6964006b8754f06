//! The validity period of a certificate, and when to renew it.

#![deny(clippy::indexing_slicing, clippy::string_slice)]

use jiff::{SignedDuration, Timestamp};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::error::Error;

/// A certificate is renewed at a random fraction of its lifetime between these two, so that nodes
/// that joined together do not renew together.
const RENEW_SHARE_MIN: f64 = 0.7;
const RENEW_SHARE_MAX: f64 = 0.9;

/// A certificate's validity period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lifetime {
    /// Not before.
    pub begins: Timestamp,
    /// Not after.
    pub ends: Timestamp,
}

impl Lifetime {
    /// The validity period of the first certificate in a PEM text.
    ///
    /// # Errors
    /// The text does not start with a certificate.
    pub fn of(pem: &str) -> Result<Self, Error> {
        let bad = |why: String| Error::malformed("node certificate", why);
        let (_, block) = x509_parser::pem::parse_x509_pem(pem.as_bytes())
            .map_err(|error| bad(error.to_string()))?;
        let (_, certificate) =
            X509Certificate::from_der(&block.contents).map_err(|error| bad(error.to_string()))?;
        let validity = certificate.validity();
        let time =
            |second: i64| Timestamp::from_second(second).map_err(|error| bad(error.to_string()));
        Ok(Self {
            begins: time(validity.not_before.timestamp())?,
            ends: time(validity.not_after.timestamp())?,
        })
    }

    pub(crate) fn is_over(&self, now: Timestamp) -> bool {
        now >= self.ends
    }

    /// The time of renewal. `draw` is a random number from 0 to 1.
    #[must_use]
    pub fn renew_at(&self, draw: f64) -> Timestamp {
        let share = RENEW_SHARE_MIN + (RENEW_SHARE_MAX - RENEW_SHARE_MIN) * draw.clamp(0.0, 1.0);
        let whole = self.ends.duration_since(self.begins);
        let part = SignedDuration::try_from_secs_f64(whole.as_secs_f64() * share).unwrap_or(whole);
        self.begins.checked_add(part).unwrap_or(self.ends)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_is_between_seven_and_nine_tenths() {
        let at = |text: &str| text.parse::<Timestamp>().unwrap();
        let life = Lifetime {
            begins: at("2026-01-01T00:00:00Z"),
            ends: at("2026-01-01T01:40:00Z"),
        };
        assert_eq!(life.renew_at(0.0), at("2026-01-01T01:10:00Z"));
        assert_eq!(life.renew_at(1.0), at("2026-01-01T01:30:00Z"));
        assert!(life.is_over(life.ends) && !life.is_over(life.renew_at(1.0)));
    }
}
