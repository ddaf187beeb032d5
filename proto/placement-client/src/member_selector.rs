//! Which placement member to ask next. Pure.

/// The members' addresses and the one believed to lead.
#[derive(Debug)]
pub(crate) struct MemberSelector {
    /// The configured addresses. They are always kept: if no other member is found, one may be there again.
    given: Vec<String>,
    /// The configured addresses, and those that placement has reported.
    endpoints: Vec<String>,
    /// The addresses of all members, as placement has last reported them.
    pub(crate) reported: Vec<String>,
    /// The address to ask next: one of `endpoints`, or one that a member named.
    target: String,
    /// Position in `endpoints` of the last one chosen without a hint.
    position: usize,
}

impl MemberSelector {
    /// # Panics
    /// If `endpoints` is empty.
    pub(crate) fn new(endpoints: Vec<String>) -> Self {
        let target = endpoints.first().expect("at least one placement endpoint").clone();
        MemberSelector { given: endpoints.clone(), endpoints, reported: Vec::new(), target, position: 0 }
    }

    /// Updates the members' addresses.
    pub(crate) fn set_members(&mut self, addresses: &[String]) {
        let new = addresses.iter().filter(|address| !self.given.contains(address) && !address.is_empty());
        self.endpoints = self.given.iter().chain(new).cloned().collect();
        addresses.clone_into(&mut self.reported);
        self.position %= self.endpoints.len();
    }

    /// All addresses that can be asked.
    pub(crate) fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// The address to ask next.
    pub(crate) fn target(&self) -> &str {
        &self.target
    }

    /// Makes `leader` the address to ask next.
    pub(crate) fn set_leader(&mut self, leader: &str) {
        leader.clone_into(&mut self.target);
    }

    /// `member` does not lead. It says that `leader` does; empty: it does not know.
    pub(crate) fn on_not_leader(&mut self, member: &str, leader: &str) {
        if leader.is_empty() || leader == member {
            return self.on_member_failed(member);
        }
        if self.target == member {
            self.set_leader(leader);
        }
    }

    /// `member` cannot be used now. Nothing changes if another caller has already moved on to the next address.
    pub(crate) fn on_member_failed(&mut self, member: &str) {
        if self.target == member {
            self.position = (self.position + 1) % self.endpoints.len();
            self.target.clone_from(&self.endpoints[self.position]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members() -> MemberSelector {
        MemberSelector::new(vec!["a:1".into(), "b:1".into(), "c:1".into()])
    }

    #[test]
    fn failures_go_round() {
        let mut members = members();
        let mut asked = Vec::new();
        for _ in 0..4 {
            let target = members.target().to_owned();
            members.on_member_failed(&target);
            asked.push(target);
        }
        assert_eq!(asked, ["a:1", "b:1", "c:1", "a:1"]);
    }

    #[test]
    fn a_hint_is_followed_and_a_useless_one_is_not() {
        let mut members = members();
        members.on_not_leader("a:1", "c:1");
        assert_eq!(members.target(), "c:1");
        members.on_not_leader("c:1", "c:1");
        assert_eq!(members.target(), "b:1", "a member that refuses and names itself does not know the leader");
        members.on_not_leader("b:1", "");
        assert_eq!(members.target(), "c:1");
    }

    #[test]
    fn members_that_came_later_are_asked_too() {
        let mut members = members();
        members.set_members(&["b:1".into(), "d:1".into()]);
        assert_eq!(members.endpoints(), ["a:1", "b:1", "c:1", "d:1"]);
        members.set_members(&["e:1".into()]);
        assert_eq!(members.endpoints(), ["a:1", "b:1", "c:1", "e:1"], "a member that left is forgotten");
    }

    #[test]
    fn news_about_a_member_that_is_not_asked_any_more_changes_nothing() {
        let mut members = members();
        members.on_not_leader("a:1", "c:1");
        members.on_member_failed("a:1");
        members.on_not_leader("a:1", "b:1");
        assert_eq!(members.target(), "c:1");
    }
}
