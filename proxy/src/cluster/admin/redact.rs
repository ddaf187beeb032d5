//! Removes from answers what their caller may not see. The names of all keys and users are for root and the role `braid-monitor`, not for
//! the role `braid-admin`. The figures of the last hour stay, so that they still add up.

use braid_control::admin::{CLIENT_CERTIFICATE_FINDING, CURSOR_FINDINGS, HEAVY_USER_FINDING};
use braid_control::pb::{HealthResponse, QuotaListResponse};
use braid_proto::key::prefix_end;
use braid_proto::pb::suspect::Kind;
use braid_proto::pb::{
    CallsResponse, EventsResponse, Failure, LoadResponse, LoadSource, SlowRequestsResponse, VitalsResponse,
};
use bytes::Bytes;

use crate::auth::Caller;

/// A key of this length may be the beginning of a longer one.
const CUT_BYTES: usize = braid_insight::load::NAME_BYTES_MAX;

/// An answer that may contain keys or names of users.
pub trait Redact {
    /// Empties those that `caller` may not see.
    fn redact(&mut self, _caller: &Caller) {}
}

impl Redact for EventsResponse {}
impl Redact for VitalsResponse {}

/// The part of `all` that a tenant may see. It has only the fields that are named here, so none that is added later shows other tenants.
pub fn own_quotas(all: &QuotaListResponse, tenant: &Caller) -> QuotaListResponse {
    let quotas = all.quotas.iter().filter(|quota| tenant.may_read(&quota.prefix, &prefix_end(&quota.prefix)));
    let limits = all.request_limits.iter().filter(|limit| tenant.name() == Some(limit.user.as_str()));
    QuotaListResponse {
        header: all.header.clone(),
        quotas: quotas.cloned().collect(),
        request_limits: limits.cloned().collect(),
        has_auto_compaction: all.has_auto_compaction,
        ..QuotaListResponse::default()
    }
}

impl Redact for CallsResponse {
    fn redact(&mut self, caller: &Caller) {
        for suspect in &mut self.suspects {
            let is_prefix = suspect.kind() == Kind::HeavyClient && !suspect.key.is_empty();
            let mut range_end = if is_prefix { prefix_end(&suspect.key) } else { Bytes::new() };
            self.redacted |= hide_range(caller, &mut suspect.key, &mut range_end);
            self.redacted |= hide_user(caller, &mut suspect.user);
        }
        for failure in self.series.iter_mut().flat_map(|series| &mut series.failures) {
            self.redacted |= hide_names(caller, failure);
        }
    }
}

impl Redact for HealthResponse {
    fn redact(&mut self, caller: &Caller) {
        if let Some(failure) = &mut self.failure {
            hide_names(caller, failure);
        }
        for notice in &mut self.notices {
            // Whoever may set the prefix of the cursors could otherwise read leased keys under any prefix.
            if CURSOR_FINDINGS.contains(&notice.kind.as_str()) && !caller.is_root() {
                notice.text = format!("a notice about history cursors ({}) needs the role root", notice.kind);
            } else if notice.kind == CLIENT_CERTIFICATE_FINDING && !caller.is_monitor() {
                notice.text = "a client's certificate needs renewal; the role braid-monitor or root sees which".into();
            } else if notice.kind == HEAVY_USER_FINDING && !caller.is_monitor() {
                notice.text = "one user slows the others; the role braid-monitor or root sees which".into();
            }
        }
    }
}

impl Redact for SlowRequestsResponse {
    fn redact(&mut self, caller: &Caller) {
        for slow in &mut self.requests {
            slow.hidden = hide_range(caller, &mut slow.key, &mut slow.range_end);
            self.redacted |= slow.hidden | hide_user(caller, &mut slow.user);
        }
    }
}

impl Redact for LoadResponse {
    fn redact(&mut self, caller: &Caller) {
        let Some(sources) = &mut self.sources else { return };
        for source in braid_insight::load::lists(sources).into_iter().flatten() {
            self.redacted |= hide_user(caller, &mut source.user);
        }
        let mut hide_unless = |may_see: bool, source: &mut LoadSource| {
            if !may_see {
                (source.name, source.range_end, source.hidden) = (Bytes::new(), Bytes::new(), true);
                self.redacted = true;
            }
        };
        for user in &mut sources.users {
            hide_unless(may_see_user(caller, &user.name), user);
        }
        for prefix in sources.prefixes.iter_mut().chain(&mut sources.client_prefixes) {
            hide_unless(caller.is_monitor() || caller.may_read(&prefix.name, &prefix_end(&prefix.name)), prefix);
        }
        for range in sources.keys.iter_mut().chain(&mut sources.watches) {
            hide_unless(may_see_range(caller, &range.name, &range.range_end), range);
        }
    }
}

/// Returns whether it has emptied the user or the prefix.
fn hide_names(caller: &Caller, failure: &mut Failure) -> bool {
    let mut range_end = if failure.prefix.is_empty() { Bytes::new() } else { prefix_end(&failure.prefix) };
    hide_range(caller, &mut failure.prefix, &mut range_end) | hide_user(caller, &mut failure.user)
}

/// Returns whether it has emptied the name.
fn hide_user(caller: &Caller, user: &mut String) -> bool {
    let may_see = may_see_user(caller, user.as_bytes());
    if !may_see {
        user.clear();
    }
    !may_see
}

/// Returns whether it has emptied the range.
fn hide_range(caller: &Caller, key: &mut Bytes, range_end: &mut Bytes) -> bool {
    let may_see = key.is_empty() && range_end.is_empty() || may_see_range(caller, key, range_end);
    if !may_see {
        key.clear();
        range_end.clear();
    }
    !may_see
}

fn may_see_range(caller: &Caller, key: &[u8], range_end: &[u8]) -> bool {
    let covers_rest = |bound: &[u8]| bound.len() < CUT_BYTES || caller.may_read(bound, &prefix_end(bound));
    caller.is_monitor() || caller.may_read(key, range_end) && covers_rest(key) && covers_rest(range_end)
}

fn may_see_user(caller: &Caller, user: &[u8]) -> bool {
    user.is_empty() || caller.name().is_some_and(|name| name.as_bytes() == user) || caller.is_monitor()
}
