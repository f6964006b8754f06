//! Limits the translated size of one Ingress, Gateway or route.

use std::collections::HashMap;

use serde::Serialize;
use skep_httproute::{Certificate, Part, Socket, compile_budget};

use super::caches::Caches;
use super::condition::Problem;
use crate::objects::ObjectKey;

/// The translated rules, hosts and certificates of one Ingress, Gateway or route. Beyond the limit,
/// the paths of an Ingress or a route get 500, and further listeners of a Gateway are not served.
/// An Event or a condition names the first entry that does not fit.
#[doc(alias = "limit")]
pub(super) const ROUTES_BYTES_MAX: usize = 896 << 10;

/// The regular expressions of one Ingress or route. With more, its paths get 500.
#[doc(alias = "limit")]
const REGEXES_MAX: usize = 500;

/// The bytes that an object's part has used. After the first item that does not fit, all fail.
pub(super) struct Budget {
    used: usize,
    regexes: usize,
    /// For compiling its regular expressions.
    pub(super) steps: skep_regex::Budget,
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            used: 0,
            regexes: 0,
            steps: compile_budget(),
        }
    }
}

/// Closes the part of an object that exceeds a limit, and shrinks it until it fits.
pub(super) fn close(part: &mut Part) {
    part.close();
    let smaller: [fn(&mut Part); 3] = [
        |it| it.certificates.clear(),
        Part::close_hosts,
        |it| it.owned_hosts.clear(),
    ];
    for shrink in smaller {
        if Budget::default().spend(part).is_err() {
            shrink(part);
        }
    }
}

impl Budget {
    /// Accounts for `item` as an element of a JSON list.
    pub(super) fn spend(&mut self, item: &impl Serialize) -> Result<(), Problem> {
        if !self.is_spent() {
            self.used = self
                .used
                .saturating_add(serde_json::to_vec(item).map_or(usize::MAX, |json| json.len() + 1));
        }
        self.check()
    }

    /// Call it before they are compiled.
    pub(super) fn spend_regexes(&mut self, count: usize) -> Result<(), Problem> {
        self.regexes += count;
        if count > 0 && self.regexes > REGEXES_MAX {
            return Err(Problem::new(
                "LimitExceeded",
                format!("more than {REGEXES_MAX} regular expressions; split this object"),
            ));
        }
        self.check()
    }

    pub(super) fn is_spent(&self) -> bool {
        self.used > ROUTES_BYTES_MAX
    }

    pub(super) fn check(&self) -> Result<(), Problem> {
        if self.steps.is_exhausted() {
            let message = "regular expressions are too expensive to compile; use fewer repetitions and Unicode classes";
            return Err(Problem::new("LimitExceeded", message));
        }
        if self.is_spent() {
            let message = format!(
                "rules, hosts and certificates exceed {ROUTES_BYTES_MAX} bytes; split this object"
            );
            return Err(Problem::new("LimitExceeded", message));
        }
        Ok(())
    }
}

/// The certificates of one object. Each Secret is parsed and stored once, however many hosts use
/// it.
#[derive(Default)]
pub(super) struct Certificates {
    /// The index in `list`, or why the Secret cannot be used.
    by_secret: HashMap<ObjectKey, Result<usize, Problem>>,
    list: Vec<Certificate>,
    default: Option<usize>,
}

impl Certificates {
    /// Loads a Secret once. Returns its index for [`Certificates::serve`].
    pub(super) fn load(
        &mut self,
        caches: &Caches,
        budget: &mut Budget,
        secret: &ObjectKey,
    ) -> Result<usize, Problem> {
        let load = || {
            budget.check()?;
            let certificate = caches.certificate(secret)?;
            budget.spend(&certificate)?;
            self.list.push(certificate);
            Ok(self.list.len() - 1)
        };
        self.by_secret
            .entry(secret.clone())
            .or_insert_with(load)
            .clone()
    }

    /// The index of the entry that stands for the default certificate.
    pub(super) fn load_default(&mut self) -> usize {
        *self.default.get_or_insert_with(|| {
            self.list.push(Certificate::default());
            self.list.len() - 1
        })
    }

    /// Uses a loaded certificate for a hostname.
    pub(super) fn serve(
        &mut self,
        budget: &mut Budget,
        number: usize,
        host: (Socket, String),
    ) -> Result<(), Problem> {
        budget.spend(&host)?;
        self.list[number].hosts.push(host);
        Ok(())
    }

    /// The certificates that some host uses.
    pub(super) fn into_used(mut self) -> Vec<Certificate> {
        self.list
            .retain(|certificate| !certificate.hosts.is_empty());
        self.list
    }
}
