//! The rows of Maglev tables.

use std::fmt::Write as _;

use skep_inspect::v1;

use crate::name::is_service;
use crate::output::cell::{end, or_dash};
use crate::output::merge::Row;
use crate::output::text::{Text, table};

impl Row for v1::Maglev {
    const UNORDERED: &[&str] = &["shares"];
}

/// Selects by Service or address.
pub(crate) fn find_maglev(rows: Vec<v1::Maglev>, target: &str) -> Vec<v1::Maglev> {
    rows.into_iter()
        .filter(|row| is_service(&row.service, target) || row.address == target)
        .collect()
}

pub(crate) fn maglev(rows: &[v1::Maglev]) -> Text {
    let row = |one: &v1::Maglev| {
        vec![
            or_dash(&one.service),
            end(&one.address, one.port),
            one.protocol.clone(),
            one.slots.to_string(),
            one.shares.len().to_string(),
            if one.valid { "yes" } else { "no" }.to_owned(),
        ]
    };

    table(
        &[
            "SERVICE", "ADDRESS", "PROTOCOL", "SLOTS", "BACKENDS", "VALID",
        ],
        rows.iter().map(row),
    )
}

/// Each table, followed by the slots of the backends.
pub(crate) fn maglev_details(rows: &[v1::Maglev]) -> Text {
    let mut out = String::new();
    for one in rows {
        let valid = if one.valid {
            ""
        } else {
            ", built for another backend list"
        };
        let at = end(&one.address, one.port);
        let _ = writeln!(
            out,
            "{}  {at}/{}  {} slots{valid}",
            or_dash(&one.service),
            one.protocol,
            one.slots
        );
        let row = |share: &v1::Share| {
            vec![
                String::new(),
                end(&share.address, share.port),
                share.slots.to_string(),
            ]
        };
        let _ = writeln!(
            out,
            "{}\n",
            table(&["", "BACKEND", "SLOTS"], one.shares.iter().map(row)).render(false)
        );
    }
    Text::Plain(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_shown_with_the_slots_of_its_backends() {
        let share = |address: &str, slots| v1::Share {
            address: address.to_owned(),
            port: 80,
            slots,
        };
        let table = v1::Maglev {
            service: "a/web".to_owned(),
            address: "0.0.0.0".to_owned(),
            port: 30_080,
            protocol: "TCP".to_owned(),
            slots: 251,
            valid: true,
            shares: vec![share("10.42.0.5", 126), share("10.42.1.5", 125)],
        };
        assert_eq!(
            maglev(std::slice::from_ref(&table)).render(false),
            "\
SERVICE  ADDRESS        PROTOCOL  SLOTS  BACKENDS  VALID
a/web    0.0.0.0:30080  TCP         251         2  yes"
        );
        assert_eq!(
            maglev_details(&[table]).render(false),
            "\
a/web  0.0.0.0:30080/TCP  251 slots
   BACKEND       SLOTS
   10.42.0.5:80    126
   10.42.1.5:80    125

"
        );
    }
}
