//! Asks for confirmation before an irreversible command.

use std::io::{self, BufRead, IsTerminal as _, Write};

use anyhow::{Context as _, Result, bail};

use crate::terminal::{columns, wrap};

/// Returns if `what` is confirmed, by `--yes` or by the administrator's answer. `risk` is a sentence about the consequences.
pub fn confirm(yes: bool, what: &str, risk: &str) -> Result<()> {
    if !yes && !is_at_terminal() {
        bail!("cannot {what}: the command needs --yes when not run from a terminal. {risk}");
    }
    confirm_or_warn(yes, what, risk)
}

/// Like [`confirm`], for a command that the manual lets scripts run without `--yes`. Without a terminal, it only warns.
pub fn confirm_or_warn(yes: bool, what: &str, risk: &str) -> Result<()> {
    if yes {
        return Ok(());
    }
    if !is_at_terminal() {
        // The command goes on even if nobody can read this.
        _ = writeln!(io::stderr(), "warning: about to {what}. {risk}");
        return Ok(());
    }
    prompt_on(&mut io::stdin().lock(), &mut io::stderr(), what, risk)
}

fn is_at_terminal() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

fn prompt_on(answers: &mut impl BufRead, questions: &mut impl Write, what: &str, risk: &str) -> Result<()> {
    let risk = wrap(risk, columns(io::stderr()).unwrap_or(usize::MAX)).join("\n");
    write!(questions, "{risk}\n{what}? (y/N) ").and_then(|()| questions.flush()).context("asking")?;
    let mut response = String::new();
    answers.read_line(&mut response).context("reading the confirmation")?;
    match response.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => bail!("not confirmed; nothing was changed"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clear_yes_is_one() {
        let ask = |response: &str| {
            let mut shown = Vec::new();
            let said = prompt_on(&mut response.as_bytes(), &mut shown, "remove s3", "It never comes back.");
            assert_eq!(String::from_utf8(shown).unwrap(), "It never comes back.\nremove s3? (y/N) ");
            said.map_err(|error| error.to_string())
        };
        for yes in ["y\n", "Y\n", "yes\n", " yes \r\n", "y"] {
            assert_eq!(ask(yes), Ok(()), "{yes:?}");
        }
        for no in ["", "\n", "n\n", "yess\n", "no\n"] {
            assert_eq!(ask(no), Err("not confirmed; nothing was changed".to_owned()), "{no:?}");
        }
    }
}
