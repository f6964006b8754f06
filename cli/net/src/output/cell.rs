//! Formats single values for the cells of tables.

/// The text, or `-` if it is empty, so that no cell is blank.
pub(crate) fn or_dash(text: &str) -> String {
    if text.is_empty() {
        "-".to_owned()
    } else {
        text.to_owned()
    }
}

/// The number, or `-` for 0, which stands for a feature that is off.
pub(crate) fn or_zero(number: u32) -> String {
    if number == 0 {
        "-".to_owned()
    } else {
        number.to_string()
    }
}

/// A number that may be unknown.
pub(crate) fn count(number: Option<impl ToString>) -> String {
    number.map_or_else(|| "-".to_owned(), |number| number.to_string())
}

/// `ADDRESS:PORT`, with brackets around IPv6 addresses.
pub(crate) fn end(address: &str, port: u32) -> String {
    if address.contains(':') {
        format!("[{address}]:{port}")
    } else {
        format!("{address}:{port}")
    }
}

/// A number of bytes, with a binary unit.
pub(crate) fn bytes(count: u64) -> String {
    let power = count.max(1).ilog2() / 10;
    let unit = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"]
        .get(power as usize)
        .copied()
        .unwrap_or_default();
    format!(
        "{:.*} {unit}",
        usize::from(power > 0),
        count as f64 / 1024_f64.powi(power.cast_signed())
    )
}
