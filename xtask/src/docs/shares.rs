//! The tables of `docs/reference/shares.md`, from the table in `lib/shares`.

use skep_shares::{ALL, Owner, Rule, Share};

use super::limits::{SIZES, in_units};

pub(super) fn tables() -> String {
    let mut text = String::new();
    for section in ALL.chunk_by(|a, b| a.section == b.section) {
        text += &format!(
            "## {}\n\n| What is shared, and what happens beyond | Owner | Share | Source |\n\
             |---|---|---|---|\n",
            section[0].section
        );
        for share in section {
            text += &format!(
                "| {} | {} | {} | `{}` |\n",
                share.description.trim(),
                owner(share.owner),
                size(share),
                share.source
            );
        }
        text += "\n";
    }
    text.trim_end().to_owned() + "\n"
}

const fn owner(owner: Owner) -> &'static str {
    match owner {
        Owner::Namespace => "namespace",
        Owner::Pod => "pod",
        Owner::Service => "Service",
        Owner::Node => "node",
        Owner::Credential => "credential",
        Owner::Cluster => "linked cluster",
        Owner::Source => "source",
    }
}

/// What an owner gets while it is alone.
fn size(share: &Share) -> String {
    let is_bytes =
        ["Bytes", "The same bytes"].map(|start| share.description.trim().starts_with(start));
    let units = if is_bytes.contains(&true) { SIZES } else { &[] };
    let part =
        |own: u64, total: u64| format!("{} of {}", in_units(own, units), in_units(total, units));
    match share.rule {
        Rule::Pool(pool) if pool.permits == usize::MAX => pool.owner_permits.to_string(),
        Rule::Pool(pool) if pool.permits > 1 => {
            part(pool.owner_permits as u64, pool.permits as u64)
        }
        Rule::Pool(_) | Rule::Queue(_) => "equal time".to_owned(),
        Rule::Quota(quota) => part(quota.owner as u64, quota.total as u64),
        Rule::Budget(budget) => format!("up to {}", part(budget.share(0), budget.total)),
        Rule::Custom(_) => "[limits](limits.md)".to_owned(),
    }
}
