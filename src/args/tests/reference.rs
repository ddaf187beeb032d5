//! Generates the manual's pages of commands and of the servers' flags from the command line's definition.
//!
//! Hidden commands and flags are left out. The pages do not depend on the environment, because no flag is given its variable here.

use std::collections::BTreeMap;

use braid_scripts::reference::{check, escape, sentence, table};
use clap::builder::StyledStr;
use clap::{Arg, ArgAction, Command};

use crate::args::etcd::is_without_setting;
use crate::args::{ROLES, command, layers};

const COMMANDS: &str = "\
# Commands

Every command of `braid`, with its arguments and flags. `braid COMMAND --help` prints the same. The flags of the commands that start a
process are in [Server flags](flags.md), and the output of `--output json` is in [Admin JSON output](../operations/admin-json.md).

";

const FLAGS: &str = "\
# Server flags

The flags of `braid dev`, `server`, `placement`, `store` and `proxy`. [Configuration](../operations/settings.md) explains variables, config
files and their precedence, and has further notes on some flags. [Cluster settings](cluster-settings.md) change without a restart.

";

#[test]
fn the_reference_has_every_command() {
    let program = built();
    let rows = subcommands(&program).map(|command| summary_row(&format!("braid {}", command.get_name()), command));
    let mut page = COMMANDS.to_owned() + &table(["Command", "Description"], rows);
    for command in subcommands(&program) {
        page += &command_sections(&[command.get_name()], command, &program);
    }
    check("commands.md", &page);
}

#[test]
fn the_reference_has_every_server_flag() {
    let program = built();
    let (settings, of_etcd): (Vec<_>, Vec<_>) =
        server_flags(&program).into_iter().partition(|(_, flag)| !is_without_setting(flag));
    let mut page = FLAGS.to_owned();
    for (heading, flags) in grouped(settings.into_iter().map(|(role, flag)| (heading_of(flag), (role, flag)))) {
        page += &format!("## {heading}\n\n");
        for (name, uses) in grouped(flags.into_iter().map(|(role, flag)| (long_name(flag), (role, flag)))) {
            page += &format!("### `{name}`\n\n");
            let texts = uses.into_iter().map(|(role, flag)| (format!("`{flag}`: {}", describe(role, flag)), role));
            for (text, roles) in grouped(texts) {
                page += &format!("{text} Roles: {}.\n\n", role_list(&roles));
            }
        }
    }
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for (role, flag) in of_etcd {
        by_name.entry((long_name(flag), describe(role, flag))).or_default().push(role);
    }
    let rows = by_name.into_iter().map(|((name, text), roles)| [format!("`{name}`"), role_list(&roles), text]);
    page += "## etcd flags without a braid equivalent\n\n";
    page += &table(["Flag", "Roles", "Behaviour"], rows);
    check("flags.md", &page);
}

/// The command line, after clap has derived its usage lines and value names.
fn built() -> Command {
    let mut program = command();
    program.build();
    program
}

/// The subcommands in the order of `--help`.
fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    let mut shown: Vec<&Command> =
        command.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help").collect();
    shown.sort_by_key(|command| command.get_display_order());
    shown.into_iter()
}

fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| !arg.is_hide_set() && !matches!(arg.get_action(), ArgAction::Help))
}

/// The flags of all roles, each with its role. `server` comes first, because its order is the most complete.
fn server_flags(program: &Command) -> Vec<(&'static str, &Arg)> {
    let mut roles = ROLES;
    roles.sort_by_key(|role| *role != "server");
    let mut flags = Vec::new();
    for role in roles {
        flags.extend(arguments(program.find_subcommand(role).expect("a role is a command")).map(|flag| (role, flag)));
    }
    flags
}

/// The values of each key. Keys are in the order in which they first appear.
fn grouped<K: PartialEq, V>(pairs: impl Iterator<Item = (K, V)>) -> Vec<(K, Vec<V>)> {
    let mut groups: Vec<(K, Vec<V>)> = Vec::new();
    for (key, value) in pairs {
        match groups.iter().position(|(known, _)| *known == key) {
            Some(at) => groups[at].1.push(value),
            None => groups.push((key, vec![value])),
        }
    }
    groups
}

fn heading_of(flag: &Arg) -> &str {
    flag.get_help_heading().unwrap_or("General")
}

fn long_name(flag: &Arg) -> String {
    format!("--{}", flag.get_long().expect("a role has only long flags"))
}

fn role_list(roles: &[&str]) -> String {
    if roles.len() == ROLES.len() { "all".to_owned() } else { roles.join(", ") }
}

/// A help text as one line of Markdown.
fn prose(help: Option<&StyledStr>) -> String {
    let help = help.map(ToString::to_string).unwrap_or_default();
    help.split("\n\n").map(|paragraph| sentence(&escape(paragraph))).collect::<Vec<_>>().join(" ")
}

fn summary_row(name: &str, command: &Command) -> [String; 2] {
    [format!("[`{name}`](#{})", name.replace(' ', "-")), prose(command.get_about())]
}

/// The section of the command that `words` name after `braid`, and the sections of its subcommands.
fn command_sections(words: &[&str], command: &Command, parent: &Command) -> String {
    let name = format!("braid {}", words.join(" "));
    let about = prose(command.get_long_about().or(command.get_about()));
    let usage = command.clone().render_usage().to_string();
    let usage: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    let level = "#".repeat(words.len() + 1);
    let mut text = format!("{level} `{name}`\n\n{about}\n\n```text\n{}\n```\n\n", usage.join("\n"));
    if ROLES.contains(&words[0]) {
        return text + "See [Server flags](flags.md).\n\n";
    }

    let is_inherited =
        |arg: &&Arg| parent.get_arguments().any(|own| own.is_global_set() && own.get_id() == arg.get_id());
    let (inherited, own): (Vec<&Arg>, Vec<&Arg>) = arguments(command).partition(is_inherited);
    let row = |arg: &Arg| {
        let short = arg.get_short().filter(|_| arg.get_long().is_some()).map(|short| format!("-{short}, "));
        let mut about = describe(&words.join(" "), arg);
        if arg.is_global_set() && command.has_subcommands() {
            about += " Subcommands accept it too.";
        }
        [format!("`{}{arg}`", short.unwrap_or_default()), about]
    };
    text += &table(["Argument", "Description"], own.into_iter().map(row));
    if !inherited.is_empty() {
        text += &format!("It also accepts the shared flags of [`braid {0}`](#braid-{0}).\n\n", words[0]);
    }

    let rows = subcommands(command).map(|child| summary_row(&format!("{name} {}", child.get_name()), child));
    text += &table(["Command", "Description"], rows);
    for child in subcommands(command) {
        let mut words = words.to_vec();
        words.push(child.get_name());
        text += &command_sections(&words, child, command);
    }
    text
}

/// The help of an argument of `command`, such as `admin store list`, with its values, default, other names and variable.
fn describe(command: &str, arg: &Arg) -> String {
    let mut sentences = vec![prose(arg.get_long_help().or(arg.get_help()))];
    let mut add = |label: &str, values: Vec<String>| {
        if !values.is_empty() {
            sentences.push(format!("{label}: {}.", values.join(", ")));
        }
    };
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values().into_iter().filter(|value| !value.is_hide_set());
        let values = values.map(|value| match value.get_help() {
            Some(help) => format!("`{}` ({})", value.get_name(), escape(&help.to_string())),
            None => format!("`{}`", value.get_name()),
        });
        add("Values", values.collect());
        let defaults = arg.get_default_values().iter().filter(|value| !value.is_empty());
        add("Default", defaults.map(|value| format!("`{}`", value.to_string_lossy())).collect());
    }
    let aliases = arg.get_all_aliases().unwrap_or_default().into_iter().map(|alias| format!("`--{alias}`"));
    let shorts = arg.get_all_short_aliases().unwrap_or_default().into_iter().map(|alias| format!("`-{alias}`"));
    add("Also", aliases.chain(shorts).collect());
    let variable = layers::variable_of(command, arg).filter(|_| !command.contains(' '));
    add("Variable", variable.into_iter().map(|name| format!("`{name}`")).collect());
    sentences.join(" ").trim_start().to_owned()
}
