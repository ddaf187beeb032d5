//! Hashes and checks passwords. Hashing is slow on purpose, so it runs on separate threads, a few at a time, and correct passwords are
//! remembered.
//!
//! What is remembered is a keyed hash of name, password and stored hash. The key is random and never leaves the process. A new password
//! changes the stored hash, so old entries become invalid by themselves.

use std::collections::{HashMap, HashSet};
use std::hash::BuildHasherDefault;
use std::sync::Arc;

use braid_proto::error;
use braid_world::world;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use ring::hmac;
use rustc_hash::FxHasher;
use tokio::sync::Semaphore;
use tonic::Status;

/// Hashes that can wait for a thread. That is some seconds of work.
const WAITING_MAX: usize = 64;
/// Maximum number of remembered passwords, 32 bytes each.
const REMEMBERED_MAX: usize = 100_000;
/// bcrypt ignores further bytes.
const PASSWORD_BYTES_MAX: usize = 72;

/// Identifies a combination of name, password and hash.
type Tag = [u8; 32];
/// A check in progress, which others can join.
type PendingPasswordCheck = Shared<BoxFuture<'static, Option<bool>>>;

pub struct Passwords(Arc<PasswordsInner>);

struct PasswordsInner {
    cost: u32,
    key: hmac::Key,
    /// One permit for each parallel hash.
    threads: Semaphore,
    /// One permit for each hash that is running or waiting.
    places: Arc<Semaphore>,
    memory: Mutex<PasswordCache>,
}

#[derive(Default)]
struct PasswordCache {
    right: HashSet<Tag, BuildHasherDefault<FxHasher>>,
    comparisons: HashMap<Tag, PendingPasswordCheck, BuildHasherDefault<FxHasher>>,
}

impl Passwords {
    /// Uses this cost for new hashes.
    pub fn new(cost: u32) -> Self {
        let secret: Vec<u8> = (0..4).flat_map(|_| world::random_u64().to_be_bytes()).collect();
        let threads = std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).max(1));
        Self(Arc::new(PasswordsInner {
            cost,
            key: hmac::Key::new(hmac::HMAC_SHA256, &secret),
            threads: Semaphore::new(threads),
            places: Arc::new(Semaphore::new(threads * WAITING_MAX)),
            memory: Mutex::default(),
        }))
    }

    /// Hashes a new password.
    ///
    /// # Errors
    /// The password is too long, or too many hashes are waiting.
    pub async fn hash(&self, password: String) -> Result<String, Status> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(Status::unknown("bcrypt: password length exceeds 72 bytes"));
        }
        let cost = self.0.cost;
        let salt: Vec<u8> = (0..2).flat_map(|_| world::random_u64().to_be_bytes()).collect();
        let salt = <[u8; 16]>::try_from(salt).unwrap_or_default();
        let made = self.0.work(move || bcrypt::hash_with_salt(password, cost, salt)).await.ok_or_else(overloaded)?;
        // In Go's format, so that the users can be moved to etcd.
        let made = made.map(|parts| parts.format_for_version(bcrypt::Version::TwoA));
        made.map_err(|error| Status::internal(format!("braid: the password cannot be hashed: {error}")))
    }

    /// Fails unless `hash` was made from `password` for `name`.
    ///
    /// # Errors
    /// The password is wrong, or too many hashes are waiting.
    pub async fn check(&self, name: &str, password: String, hash: &[u8]) -> Result<(), Status> {
        let tag = self.0.tag(name, &password, hash);
        let comparison = {
            let mut memory = self.0.memory.lock();
            if memory.right.contains(&tag) {
                return Ok(());
            }
            // A separate task, so that it completes even if the client disconnects.
            let spawn =
                |inner, hash| tokio::spawn(compare(inner, tag, password, hash)).map(|ended| ended.ok().flatten());
            let begin = || spawn(Arc::clone(&self.0), hash.to_vec()).boxed().shared();
            memory.comparisons.entry(tag).or_insert_with(begin).clone()
        };
        match comparison.await {
            Some(true) => Ok(()),
            Some(false) => Err(crate::audit::deny(error::AUTH_FAILED)),
            None => Err(overloaded()),
        }
    }
}

/// Compares a password with its hash; `None` if too many are waiting.
async fn compare(inner: Arc<PasswordsInner>, tag: Tag, password: String, hash: Vec<u8>) -> Option<bool> {
    let fits = move || std::str::from_utf8(&hash).is_ok_and(|hash| bcrypt::verify(password, hash).unwrap_or(false));
    let fits = inner.work(fits).await;
    let mut memory = inner.memory.lock();
    memory.comparisons.remove(&tag);
    if fits == Some(true) {
        if memory.right.len() >= REMEMBERED_MAX {
            memory.right.clear();
        }
        memory.right.insert(tag);
    }
    fits
}

impl PasswordsInner {
    fn tag(&self, name: &str, password: &str, hash: &[u8]) -> Tag {
        let mut context = hmac::Context::with_key(&self.key);
        for part in [name.as_bytes(), password.as_bytes(), hash] {
            context.update(&part.len().to_be_bytes());
            context.update(part);
        }
        context.sign().as_ref().try_into().unwrap_or_default()
    }

    /// Runs `work` on one of the threads; `None` if too many are waiting.
    async fn work<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let _place = Arc::clone(&self.places).try_acquire_owned().ok()?;
        let _thread = self.threads.acquire().await.ok()?;
        world::off_thread(work).await.ok()
    }
}

fn overloaded() -> Status {
    Status::resource_exhausted("braid: too many concurrent password checks; try again later")
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use futures::stream::FuturesUnordered;

    use super::*;

    #[tokio::test]
    async fn ten_thousand_who_come_back_at_once_cost_one_comparison() {
        let passwords = Passwords::new(4);
        let hash = passwords.hash("secret".to_owned()).await.expect("hashed");
        assert!(hash.starts_with("$2a$04$"), "{hash}");
        let checks = (0..10_000).map(|_| passwords.check("ann", "secret".to_owned(), hash.as_bytes()));
        assert!(futures::future::join_all(checks).await.iter().all(Result::is_ok));
        assert_eq!(passwords.0.memory.lock().right.len(), 1);
        for (name, password) in [("ann", "Secret"), ("ann", "")] {
            let refused = passwords.check(name, password.to_owned(), hash.as_bytes()).await.expect_err("another one");
            assert_eq!(refused.message(), error::AUTH_FAILED.message);
        }
        assert!(passwords.check("ann", "secret".to_owned(), b"").await.is_err(), "she has another one now");
        assert!(passwords.0.memory.lock().comparisons.is_empty());
    }

    #[tokio::test]
    async fn more_than_can_be_hashed_soon_are_refused_at_once() {
        let passwords = Passwords::new(4);
        let (places, threads) = (passwords.0.places.available_permits(), passwords.0.threads.available_permits());
        let busy = passwords.0.threads.acquire_many(threads as u32).await.expect("idle");
        let checks = (0..places + 10).map(|number| passwords.check("ann", number.to_string(), b"$2a$04$"));
        let mut checks: FuturesUnordered<_> = checks.collect();
        for _ in 0..10 {
            let refused = checks.next().await.expect("one of them").expect_err("there is no room");
            assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        }
        drop(busy);
        let rest: Vec<_> = checks.collect().await;
        assert_eq!(rest.len(), places);
        assert!(
            rest.iter().all(|refused| refused.as_ref().is_err_and(|why| why.message() == error::AUTH_FAILED.message))
        );
    }
}
