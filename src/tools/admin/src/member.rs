//! `braid admin member`: the members of the placement group.

use anyhow::{Context as _, Result};
use braid_control::pb::{CancelRemovalRequest, HealthRequest, MemberState};
use serde::Serialize;

use super::connection::AdminSession;
use super::output::{CommandOutput, print};
use super::store::{self, view::StoreStateView};
use super::table::TextTable;
use crate::args::member::MemberCommand;
use crate::args::types::OutputFormat;
use crate::stderr::{print_stderr, with_causes};

/// All members as the leader sees them, or as another member does if there is no leader.
#[derive(Default, Serialize)]
pub struct MemberListView {
    pub members: Vec<MemberView>,
}

#[derive(Serialize)]
pub struct MemberView {
    id: String,
    name: String,
    peer_addr: String,
    pub answers: bool,
    /// Why it does not answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    why: Option<String>,
    leads: bool,
    votes: bool,
    /// Whether it lacks much of the group's log.
    pub lags: bool,
    /// Whether it is to stay a learner.
    learns: bool,
    /// The version of its process. Known only if there is a store in it, and a leader that tells.
    #[serde(skip_serializing_if = "String::is_empty")]
    version: String,
}

/// Runs one command. Commands that change something then show the members.
pub async fn run(connection: &mut AdminSession, output: OutputFormat, command: MemberCommand) -> Result<()> {
    if let MemberCommand::CancelRemoval { member } = command {
        let member_id = list(connection).await?.resolve(&member)?;
        connection.cancel_removal(CancelRemovalRequest { member_id }).await?;
    }
    let mut members = list(connection).await?;
    // Without a leader nobody answers this. The members are shown all the same.
    if members.members.iter().any(|member| member.leads) {
        match store::list::run(connection).await {
            Ok(stores) => members.add_versions(&stores.stores),
            Err(why) => print_stderr(format_args!("versions are not shown: {}\n", with_causes(&why))),
        }
    }
    print(output, &members)
}

pub async fn list(connection: &mut AdminSession) -> Result<MemberListView> {
    Ok(MemberListView::from(connection.query(HealthRequest {}).await?.members))
}

impl From<Vec<MemberState>> for MemberListView {
    fn from(members: Vec<MemberState>) -> Self {
        Self { members: members.into_iter().map(MemberView::from).collect() }
    }
}

impl From<MemberState> for MemberView {
    fn from(state: MemberState) -> Self {
        Self {
            id: format!("{:016x}", state.member_id),
            name: state.name,
            peer_addr: state.peer_addr,
            answers: state.silent.is_empty(),
            why: Some(state.silent).filter(|why| !why.is_empty()),
            leads: state.leads,
            votes: state.votes,
            lags: state.lags,
            learns: state.learns,
            version: String::new(),
        }
    }
}

impl MemberView {
    fn role(&self) -> &'static str {
        match (self.leads, self.votes) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) if self.learns => "learner",
            (false, false) => "none yet",
        }
    }

    fn state(&self) -> String {
        match &self.why {
            Some(why) => format!("does not answer: {why}"),
            None if self.lags => "answers, lagging".to_owned(),
            None => "answers".to_owned(),
        }
    }
}

impl MemberListView {
    /// The id of the member with this name or id.
    fn resolve(&self, name: &str) -> Result<u64> {
        let id = |text: &str| u64::from_str_radix(text, 16).ok();
        let (given, mut members) = (id(name), self.members.iter());
        let found = members.find(|member| member.name == name || (given.is_some() && id(&member.id) == given));
        found
            .and_then(|member| id(&member.id))
            .with_context(|| format!("there is no member {name}; see `braid admin member list`"))
    }

    /// Adds the versions of those in one process with one of `stores`: they share its address.
    fn add_versions(&mut self, stores: &[StoreStateView]) {
        for member in &mut self.members {
            let colocated = stores.iter().find(|store| store.peer_addr == member.peer_addr && !store.is_removed());
            member.version = colocated.map_or_else(String::new, |store| store.version.clone());
        }
    }

    /// The members as a table, with their versions if any is known.
    pub fn table(&self) -> TextTable {
        let has_versions = self.members.iter().any(|member| !member.version.is_empty());
        let mut head = vec!["MEMBER", "NAME", "ADDRESS", "ROLE", "STATE"];
        head.extend(has_versions.then_some("VERSION"));
        let mut table = TextTable::new(&head);
        for member in &self.members {
            let MemberView { id, name, peer_addr, version, .. } = member;
            let (role, state) = (member.role().to_owned(), member.state());
            let mut row = vec![id.clone(), name.clone(), peer_addr.clone(), role, state];
            row.extend(has_versions.then(|| version.clone()));
            table.row(row);
        }
        table
    }
}

impl CommandOutput for MemberListView {
    fn text(&self) -> String {
        self.table().to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::view::tests::store;

    #[test]
    fn each_member_has_a_role_and_a_state() {
        let member = |member_id: u64, silent: &str, leads, votes, lags| MemberState {
            member_id,
            name: format!("n{member_id}"),
            peer_addr: "h:1".to_owned(),
            silent: silent.to_owned(),
            leads,
            votes,
            lags,
            learns: member_id == 5,
            ..MemberState::default()
        };
        let states = [
            member(1, "", true, true, false),
            member(2, "", false, true, true),
            member(3, "no answer", false, true, false),
            member(4, "", false, false, false),
            member(5, "", false, false, false),
        ];
        let list = MemberListView { members: states.map(MemberView::from).into() };
        assert_eq!(
            list.text(),
            "MEMBER            NAME  ADDRESS  ROLE      STATE\n\
             0000000000000001  n1    h:1      leader    answers\n\
             0000000000000002  n2    h:1      voter     answers, lagging\n\
             0000000000000003  n3    h:1      voter     does not answer: no answer\n\
             0000000000000004  n4    h:1      none yet  answers\n\
             0000000000000005  n5    h:1      learner   answers\n"
        );
        let json = serde_json::to_value(&list).unwrap();
        assert_eq!(
            (json["members"][2]["answers"].as_bool(), json["members"][2]["why"].as_str()),
            (Some(false), Some("no answer"))
        );
        assert!(json["members"][0].get("why").is_none());
        assert_eq!((list.resolve("n2").unwrap(), list.resolve("0000000000000003").unwrap()), (2, 3));
        assert_eq!((list.resolve("3").unwrap(), list.resolve("n9").is_err()), (3, true));
    }

    #[test]
    fn members_beside_a_store_show_its_version() {
        let member = |name: &str, peer_addr: &str| MemberState {
            name: name.to_owned(),
            peer_addr: peer_addr.to_owned(),
            votes: true,
            ..MemberState::default()
        };
        let mut list = MemberListView::from(vec![member("n1", "10.0.0.1:2380"), member("p2", "10.0.0.2:2380")]);
        let colocated = StoreStateView { version: "0.1.0+1a2b3c4d5".to_owned(), ..store(1, "up", None) };
        let removed = StoreStateView { version: "0.0.9".to_owned(), ..store(2, "removed", None) };
        list.add_versions(&[removed, colocated]);
        assert_eq!(
            list.text(),
            "MEMBER            NAME  ADDRESS        ROLE   STATE    VERSION\n\
             0000000000000000  n1    10.0.0.1:2380  voter  answers  0.1.0+1a2b3c4d5\n\
             0000000000000000  p2    10.0.0.2:2380  voter  answers\n"
        );
        let json = serde_json::to_value(&list).unwrap();
        assert_eq!(
            (json["members"][0]["version"].as_str(), json["members"][1].get("version")),
            (Some("0.1.0+1a2b3c4d5"), None)
        );
    }
}
