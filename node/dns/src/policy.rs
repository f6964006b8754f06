//! Tells the kernel of the addresses that pods get, for policies with domain names. Only the
//! queried name is matched: the owner of any domain could put an allowed name into its CNAME chain.

use std::net::IpAddr;
use std::path::Path;

use hickory_proto::rr::{Name, RData, Record};
use parking_lot::Mutex;
use skep_bpf::DomainRecorder;

use crate::message::Reply;

/// The addresses of one DNS answer that a policy allows by their name. Further ones are denied.
#[doc(alias = "limit")]
const ANSWER_ADDRESSES_MAX: usize = 128;
/// The longest CNAME chain that is followed.
const ALIASES_MAX: usize = 16;

/// The node's maps.
pub(crate) struct Policy {
    recorder: Mutex<DomainRecorder>,
    ttl_min_s: u32,
}

impl Policy {
    /// `None` if the maps cannot be opened. Names still resolve then.
    pub(crate) fn open(pin_dir: &Path, ttl_min_s: u32) -> Option<Self> {
        let recorder = DomainRecorder::open(pin_dir).inspect_err(|error| {
            tracing::error!(%error, "failed to open the maps; policies allow no domain names");
        });
        recorder.ok().map(|recorder| Self {
            recorder: Mutex::new(recorder),
            ttl_min_s,
        })
    }

    /// Call it before the client gets the reply.
    pub(crate) fn record(&self, client: IpAddr, reply: &Reply) {
        // Policies select only external names by domain.
        let Some(name) = &reply.forwarded else {
            return;
        };
        let Some(text) = text(name) else {
            return;
        };

        let addresses = addresses(name, &reply.answers, self.ttl_min_s);
        if !addresses.is_empty()
            && let Err(error) = self.recorder.lock().record(client, &text, &addresses)
        {
            tracing::warn!(
                %client,
                name = text,
                %error,
                "failed to record an answer; policy may deny its addresses"
            );
        }
    }

    /// Forgets the pods that are gone.
    pub(crate) fn sweep(&self) {
        if let Err(error) = self.recorder.lock().sweep() {
            tracing::warn!(%error, "failed to remove the resolved addresses of deleted pods");
        }
    }
}

/// A name in lower case, without the final dot. `None` if a label has a dot, which would make the
/// text look like a name in another domain.
fn text(name: &Name) -> Option<String> {
    let labels = name.iter().map(|label| {
        str::from_utf8(label)
            .ok()
            .filter(|label| !label.contains('.'))
    });
    let labels: Vec<&str> = labels.collect::<Option<_>>()?;
    Some(labels.join(".").to_ascii_lowercase())
}

/// The addresses at the end of a name's CNAME chain, and for how many seconds they are allowed.
fn addresses<'a>(mut name: &'a Name, answers: &'a [Record], ttl_min_s: u32) -> Vec<(IpAddr, u32)> {
    for _ in 0..ALIASES_MAX {
        let alias = answers.iter().find_map(|record| match &record.data {
            RData::CNAME(target) if record.name == *name => Some(&target.0),
            _ => None,
        });
        let Some(target) = alias else { break };
        name = target;
    }

    // The kernel's clock has whole seconds, so one is added.
    let address = |record: &Record| {
        Some((
            record.data.ip_addr()?,
            record.ttl.max(ttl_min_s).saturating_add(1),
        ))
    };
    answers
        .iter()
        .filter(|record| record.name == *name)
        .filter_map(address)
        .take(ANSWER_ADDRESSES_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use hickory_proto::rr::rdata::{A, CNAME};

    use super::*;

    #[test]
    fn only_addresses_on_the_chain_count_for_at_least_the_minimum_ttl() {
        let name = |text: &str| Name::from_ascii(text).unwrap();
        let alias = |from, to| Record::from_rdata(name(from), 60, RData::CNAME(CNAME(name(to))));
        let host =
            |own, last, ttl| Record::from_rdata(name(own), ttl, RData::A(A::new(192, 0, 2, last)));
        let answers = [
            host("c.", 1, 0),
            host("other.", 2, 60),
            alias("b.", "C."),
            alias("a.", "b."),
            host("c.", 3, 30),
        ];
        assert_eq!(
            addresses(&name("A."), &answers, 5),
            [([192, 0, 2, 1].into(), 6), ([192, 0, 2, 3].into(), 31)]
        );
        assert_eq!(
            addresses(&name("a."), &[alias("a.", "b."), alias("b.", "a.")], 5),
            []
        );
        assert_eq!(
            addresses(&name("a."), &answers, 60),
            [([192, 0, 2, 1].into(), 61), ([192, 0, 2, 3].into(), 61)]
        );
    }

    #[test]
    fn a_name_has_one_text() {
        assert_eq!(
            text(&Name::from_ascii("WWW.example.com.").unwrap()).unwrap(),
            "www.example.com"
        );
        assert_eq!(text(&Name::from_labels([&b"a.b"[..], b"c"]).unwrap()), None);
    }
}
