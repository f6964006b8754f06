//! The daemons' environment file.

use std::{env, fs};

use anyhow::{Context as _, Result, ensure};

use super::plan::Plan;
use super::{ENVIRONMENT, if_found, write};

/// The proxy and CA variables of the shell that runs `skep install`.
pub(super) struct ProxyVariables(Vec<(&'static str, String)>);

/// Loads the daemons' environment variables, which some settings need, such as an S3 backup bucket.
/// The process must still be single-threaded.
pub(super) fn load_environment() -> Result<()> {
    if nix::unistd::geteuid().is_root() {
        load(&read()?);
    }
    Ok(())
}

impl ProxyVariables {
    /// Must be called before [`load_environment`].
    pub(super) fn observe() -> Self {
        let value = |name| Some((name, env::var(name).ok().filter(|value| !value.is_empty())?));
        Self(
            skep_outbound::VARIABLES
                .into_iter()
                .filter_map(value)
                .collect(),
        )
    }

    /// Lets the variables override the file's in this process, which must still be single-threaded.
    pub(super) fn restore(&self) -> Result<()> {
        for name in skep_outbound::VARIABLES {
            // SAFETY: the command has not started a thread.
            unsafe { env::remove_var(name) };
        }
        self.merge_into(&read()?).map(|text| load(&text))
    }

    pub(super) fn plan_save(self, plan: &mut Plan<'_>) {
        let names = self
            .0
            .iter()
            .map(|(name, _)| *name)
            .collect::<Vec<_>>()
            .join(", ");
        if !names.is_empty() {
            let save = move || write(ENVIRONMENT, self.merge_into(&read()?)?.as_bytes(), 0o600);
            plan.add(format!("save {names} in {ENVIRONMENT}"), save);
        }
    }

    /// A variable replaces both its spellings, or an old upper-case one would take precedence.
    fn merge_into(&self, file: &str) -> Result<String> {
        let is_replaced =
            |(old, _): (&str, &str)| self.0.iter().any(|(new, _)| new.eq_ignore_ascii_case(old));
        let kept = file
            .lines()
            .filter(|line| !assignment(line).is_some_and(is_replaced));
        let mut text: String = kept.flat_map(|line| [line, "\n"]).collect();
        for (name, value) in &self.0 {
            ensure!(
                !value.contains(['\'', '"', '\n', '\r']),
                "{name} must be one line without quotes; in a URL, use %27 and %22"
            );
            ensure!(
                !name.starts_with("SSL_") || value.starts_with('/'),
                "{name} must be an absolute path"
            );
            if name.to_ascii_uppercase().starts_with("HTTP") {
                value.parse::<skep_outbound::Proxy>().context(*name)?;
            }
            text += &format!("{name}='{value}'\n");
        }
        Ok(text)
    }
}

fn read() -> Result<String> {
    Ok(if_found(fs::read_to_string(ENVIRONMENT))
        .with_context(|| format!("read {ENVIRONMENT}"))?
        .unwrap_or_default())
}

fn load(text: &str) {
    for (name, value) in text.lines().filter_map(assignment) {
        // SAFETY: commands call this before they start a thread.
        unsafe { env::set_var(name, value) };
    }
}

fn assignment(line: &str) -> Option<(&str, &str)> {
    let line = Some(line.trim())
        .filter(|line| !line.starts_with(['#', ';', '=']) && !line.contains('\0'))?;
    line.split_once('=')
        .map(|(name, value)| (name.trim(), value.trim().trim_matches(['"', '\''])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shells_variables_replace_only_their_own_lines() {
        let merge = |value: &str| {
            ProxyVariables(vec![("no_proxy", value.to_owned())])
                .merge_into("# a\nNO_PROXY=old\nKEY=b")
        };
        assert_eq!(merge("c, d").unwrap(), "# a\nKEY=b\nno_proxy='c, d'\n");
        assert_eq!(assignment("no_proxy='c, d'"), Some(("no_proxy", "c, d")));
        let error = merge("c\nd").unwrap_err().to_string();
        assert!(error.contains("no_proxy must be one line"), "{error}");
    }
}
