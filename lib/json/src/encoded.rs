//! Checks JSON text without parsing it.

use crate::{Excess, OBJECT_DEPTH_MAX, RESERVED_KEY};

/// Checks compact JSON, as `serde_json` writes it.
///
/// # Errors
/// [`Excess`] if the text is nested too deeply, or has the reserved key.
pub fn check_encoded(json: &[u8]) -> Result<(), Excess> {
    if is_plain(json) {
        return Ok(());
    }
    let mut rest = json;
    let mut depth = 0_usize;
    while let Some((byte, after)) = rest.split_first() {
        rest = after;
        match byte {
            b'{' | b'[' if depth == OBJECT_DEPTH_MAX => return Err(Excess::Depth),
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.saturating_sub(1),
            b'"' if rest
                .strip_prefix(RESERVED_KEY.as_bytes())
                .is_some_and(|after| after.starts_with(b"\":")) =>
            {
                return Err(Excess::Key);
            }
            b'"' => rest = after_string(rest),
            _ => {}
        }
    }
    Ok(())
}

/// Whether the text has too few brackets to be too deep, and no `$`. Most objects do, and these
/// loops are vectorized.
fn is_plain(json: &[u8]) -> bool {
    let opened = |chunk: &[u8]| {
        chunk.iter().fold(0_u8, |sum, byte| {
            sum + u8::from(matches!(byte, b'{' | b'['))
        })
    };
    json.chunks(128)
        .map(|chunk| usize::from(opened(chunk)))
        .sum::<usize>()
        <= OBJECT_DEPTH_MAX
        && !json.contains(&b'$')
}

/// The text after the quote that closes the current string.
fn after_string(mut rest: &[u8]) -> &[u8] {
    loop {
        rest = match rest {
            [] => return rest,
            [b'"', after @ ..] => return after,
            [b'\\', _, after @ ..] | [_, after @ ..] => after,
        };
    }
}
