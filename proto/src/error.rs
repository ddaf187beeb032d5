//! etcd's errors, with the exact codes and texts, because clients compare the text.

use tonic::{Code, Status};

use crate::pb::EtcdError;

/// One row of etcd's error table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EtcdStatus {
    /// gRPC code on the wire.
    pub code: Code,
    /// The whole text, including the prefix.
    pub message: &'static str,
}

macro_rules! errors {
    ($($(#[$doc:meta])* $name:ident = $code:ident $text:literal;)*) => {
        $($(#[$doc])* pub const $name: EtcdStatus =
            EtcdStatus { code: Code::$code, message: concat!("etcdserver: ", $text) };)*
    };
}

errors! {
    /// A required key is empty.
    EMPTY_KEY = InvalidArgument "key is not provided";
    /// `ignore_value` or `ignore_lease` on an absent key; an empty operation of a transaction.
    KEY_NOT_FOUND = InvalidArgument "key not found";
    /// `ignore_value` with a value.
    VALUE_PROVIDED = InvalidArgument "value is provided";
    /// `ignore_lease` with a lease.
    LEASE_PROVIDED = InvalidArgument "lease is provided";
    /// More compares or operations than `--max-txn-ops`.
    TOO_MANY_OPS = InvalidArgument "too many operations in txn request";
    /// Two operations of one branch change the same key.
    DUPLICATE_KEY = InvalidArgument "duplicate key given in txn request";
    /// A sort order or target that does not exist.
    INVALID_SORT_OPTION = InvalidArgument "invalid sort option";
    /// The revision asked for is below the compaction boundary.
    COMPACTED = OutOfRange "mvcc: required revision has been compacted";
    /// The revision asked for has not happened yet.
    FUTURE_REVISION = OutOfRange "mvcc: required revision is a future revision";
    /// The quota or the disk is used up.
    NO_SPACE = ResourceExhausted "mvcc: database space exceeded";
    /// The lease of a put does not exist.
    LEASE_NOT_FOUND = NotFound "requested lease not found";
    /// The lease id of a grant is in use.
    LEASE_EXISTS = FailedPrecondition "lease already exists";
    /// More than 9,000,000,000 seconds.
    LEASE_TTL_TOO_LARGE = OutOfRange "too large lease TTL";
    /// Larger than `--max-request-bytes`.
    REQUEST_TOO_LARGE = InvalidArgument "request is too large";
    /// Too many requests are in progress.
    TOO_MANY_REQUESTS = ResourceExhausted "too many requests";
    /// A region or placement has no leader.
    NO_LEADER = Unavailable "no leader";
    /// The leader changed during the request.
    LEADER_CHANGED = Unavailable "leader changed";
    /// The process is stopping.
    STOPPED = Unavailable "server stopped";
    /// Not answered in time.
    TIMEOUT = Unavailable "request timed out";
    /// Not answered in time, and the leader changed meanwhile: the outcome of a write is unknown.
    TIMEOUT_LEADER_FAIL = Unavailable "request timed out, possibly due to previous leader failure";
    /// Not answered in time, and a connection broke meanwhile: the outcome of a write is unknown.
    TIMEOUT_CONNECTION_LOST = Unavailable "request timed out, possibly due to connection lost";
    /// A replica's data is damaged.
    CORRUPT = DataLoss "corrupt cluster";
    /// No member has this id.
    MEMBER_NOT_FOUND = NotFound "member not found";
    /// The URLs of a member are invalid.
    MEMBER_BAD_URLS = InvalidArgument "given member URLs are invalid";
    /// Another member has one of these URLs.
    PEER_URL_EXISTS = FailedPrecondition "Peer URLs already exists";
    /// After the change, the members that have been started would not be a majority.
    MEMBER_NOT_ENOUGH_STARTED = FailedPrecondition "re-configuration failed due to not enough started members";
    /// The member is a voter already.
    MEMBER_NOT_LEARNER = FailedPrecondition "can only promote a learner member";
    /// The learner has not caught up with the log.
    LEARNER_NOT_READY = FailedPrecondition "can only promote a learner member which is in sync with leader";
    /// More learners than `--max-learners`.
    TOO_MANY_LEARNERS = FailedPrecondition "too many learner members in cluster";
    /// Members that are down prevent a change.
    UNHEALTHY = Unavailable "unhealthy cluster";
    /// Only the leader can hand over leadership.
    NOT_LEADER = FailedPrecondition "not leader";
    /// The member cannot lead.
    BAD_LEADER_TRANSFEREE = FailedPrecondition "bad leader transferee";
    /// The member that should lead has not taken over in time.
    TIMEOUT_LEADER_TRANSFER = Unknown "request timed out, leader transfer took too long";
    /// The version to downgrade to is not a version.
    WRONG_DOWNGRADE_VERSION = InvalidArgument "wrong downgrade target version format";
    /// A downgrade to this version is not possible in one step.
    INVALID_DOWNGRADE_TARGET = InvalidArgument "invalid downgrade target version";
    /// Authentication is off.
    AUTH_NOT_ENABLED = FailedPrecondition "authentication is not enabled";
    /// Authentication cannot be enabled before there is a root user.
    ROOT_USER_NOT_EXIST = FailedPrecondition "root user does not exist";
    /// Authentication cannot be enabled because the root user does not have the root role.
    ROOT_ROLE_NOT_EXIST = FailedPrecondition "root user does not have root role";
    /// A user of this name exists.
    USER_EXISTS = FailedPrecondition "user name already exists";
    /// A user without a name, or a request without a user.
    USER_EMPTY = InvalidArgument "user name is empty";
    /// No user has this name.
    USER_NOT_FOUND = FailedPrecondition "user name not found";
    /// A role of this name exists.
    ROLE_EXISTS = FailedPrecondition "role name already exists";
    /// No role has this name.
    ROLE_NOT_FOUND = FailedPrecondition "role name not found";
    /// A role without a name.
    ROLE_EMPTY = InvalidArgument "role name is empty";
    /// Wrong user name or password.
    AUTH_FAILED = InvalidArgument "authentication failed, invalid user ID or password";
    /// A grant without a permission.
    PERMISSION_NOT_GIVEN = InvalidArgument "permission not given";
    /// The user may not do that.
    PERMISSION_DENIED = PermissionDenied "permission denied";
    /// A role is taken from a user who does not have it.
    ROLE_NOT_GRANTED = FailedPrecondition "role is not granted to the user";
    /// A permission is taken from a role that does not have it.
    PERMISSION_NOT_GRANTED = FailedPrecondition "permission is not granted to the role";
    /// A token that is invalid or has expired.
    INVALID_AUTH_TOKEN = Unauthenticated "invalid auth token";
    /// A change that would lock everyone out, or a permission for no keys.
    INVALID_AUTH_MGMT = InvalidArgument "invalid auth management";
    /// A token from before the user's password was changed.
    AUTH_OLD_REVISION = InvalidArgument "revision of auth store is old";
}

/// A password was given for a user who has none. etcd sends this error without its usual prefix.
pub const NO_PASSWORD_USER: EtcdStatus =
    EtcdStatus { code: Code::Unknown, message: "auth: authentication failed, password was given for no password user" };

/// A grant would leave some store unable to load its leases. etcd has no such limit.
pub const TOO_MANY_LEASES: EtcdStatus = EtcdStatus {
    code: Code::ResourceExhausted,
    message: "braid: too many leases for the memory of a store: revoke unused leases, or add memory; `braid admin health` names the store",
};

impl From<EtcdStatus> for Status {
    fn from(error: EtcdStatus) -> Status {
        Status::new(error.code, error.message)
    }
}

impl From<EtcdStatus> for EtcdError {
    fn from(error: EtcdStatus) -> EtcdError {
        EtcdError { code: error.code as i32, message: error.message.to_owned(), ..Default::default() }
    }
}
