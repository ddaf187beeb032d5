//! Changes keys, leases, users and settings of a [`Cluster`] at random, and remembers every state that it has had.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use braid_control::pb::user_change::Change;
use braid_control::pb::{RestorePart, RestoredLease, RestoredSetting, UserChange, UsersAndSettings};
use braid_proto::etcd::etcdserverpb::{AuthEnableRequest, AuthUserAddRequest};
use tokio::time::sleep;

use super::KEYS;
use super::cluster::Cluster;
use super::shared_rng::SharedRng;
use crate::backup::now;

/// The cluster between two changes.
#[derive(Clone, Debug, Default)]
pub struct State {
    /// When it began, in seconds since 1970, rounded up.
    pub time: i64,
    pub revision: i64,
    /// They never return to an earlier state, because no backup could notice that.
    pub users: UsersAndSettings,
    pub leases: Vec<i64>,
    /// The lease of each key that has one.
    pub leased: BTreeMap<String, i64>,
}

pub struct Model {
    cluster: Cluster,
    /// The oldest first.
    pub states: RefCell<Vec<State>>,
}

/// Each lease has its own.
pub fn ttl_of(lease: i64) -> i64 {
    1_000 + lease
}

impl Model {
    /// Starts without leases and users.
    pub fn of(cluster: &Cluster) -> Self {
        let model = Self { cluster: cluster.clone(), states: RefCell::default() };
        model.change(|_| {});
        model
    }

    /// The current state.
    pub fn last(&self) -> State {
        self.states.borrow().last().cloned().unwrap_or_default()
    }

    /// The states that the cluster has had between two times.
    pub fn between(&self, from: i64, to: i64) -> Vec<State> {
        let states = self.states.borrow();
        let until = |time: i64| states.partition_point(|state| state.time <= time);
        states[until(from).saturating_sub(1)..until(to)].to_vec()
    }

    /// Makes changes for ever. Keys stay as they are unless `with_keys`.
    pub async fn live(&self, rng: SharedRng, with_keys: bool) {
        loop {
            sleep(Duration::from_millis(rng.below(1_500))).await;
            let (unique, leases) = (self.states.borrow().len() as i64, self.last().leases);
            let lease = leases.get(rng.below(leases.len() as u64 + 1) as usize).copied();
            let key = format!("k{}", rng.below(KEYS));
            match rng.below(20) {
                0 => self.change(|state| state.users.users = users(unique, rng.one_in(2))),
                1 => {
                    let setting = RestoredSetting { name: "split-keys".to_owned(), value: unique.to_string() };
                    self.change(|state| state.users.settings = vec![setting]);
                }
                2..5 => self.change(|state| state.leases.push(unique)),
                _ if !with_keys => {}
                5..9 => lease.into_iter().for_each(|lease| self.revoke(lease)),
                9 if rng.one_in(6) => self.cluster.compact(),
                9 | 10 => self.write(key, None, None),
                _ => self.write(key, Some(unique.to_string()), lease),
            }
        }
    }

    /// Puts a key, or deletes it.
    pub fn write(&self, key: String, value: Option<String>, lease: Option<i64>) {
        let is_put = value.is_some();
        self.cluster.change(key.clone(), value.map(Into::into));
        if is_put {
            self.cluster.attach(lease.unwrap_or(0));
        }
        self.change(|state| match lease {
            Some(lease) => _ = state.leased.insert(key, lease),
            None => _ = state.leased.remove(&key),
        });
    }

    /// Loses the changes after `revision`.
    pub fn go_back_to(&self, revision: i64) {
        self.cluster.go_back_to(revision);
        self.states.borrow_mut().retain(|state| state.revision <= revision);
        self.change(|_| {});
    }

    fn revoke(&self, lease: i64) {
        for (key, _) in self.last().leased.into_iter().filter(|(_, of)| *of == lease) {
            self.write(key, None, None);
        }
        self.change(|state| state.leases.retain(|id| *id != lease));
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = State { time: now(), revision: self.cluster.newest(), ..self.last() };
        change(&mut state);
        let leases = state.leases.iter().map(|&id| RestoredLease { id, ttl: ttl_of(id), ..RestoredLease::default() });
        let UsersAndSettings { users, settings } = state.users.clone();
        self.cluster.set_others(RestorePart { leases: leases.collect(), users, settings, ..RestorePart::default() });
        self.states.borrow_mut().push(state);
    }
}

fn users(unique: i64, is_enabled: bool) -> Vec<UserChange> {
    let add = Change::AddUser(AuthUserAddRequest { name: format!("user-{unique}"), ..AuthUserAddRequest::default() });
    let enable = is_enabled.then_some(Change::Enable(AuthEnableRequest {}));
    [add].into_iter().chain(enable).map(|change| UserChange { change: Some(change) }).collect()
}
