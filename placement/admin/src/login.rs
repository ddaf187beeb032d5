//! How commands log in.

use braid_proto::admin::{DIAGNOSIS_LOGIN, USERS_UNKNOWN};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::AuthenticateRequest;
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Status};

/// The token of a logged-in user.
pub type Token = MetadataValue<Ascii>;

/// Logs in and returns the token. `None` if authentication is off, so that no login is needed.
pub async fn token(channel: &Channel, name: &str, password: &str) -> Result<Option<Token>, Status> {
    log_in(channel, Request::new(AuthenticateRequest { name: name.to_owned(), password: password.to_owned() })).await
}

/// The same, but without a leader it returns a token for questions about the cluster's state, or none if the server knows no users.
pub async fn diagnosis_token(channel: &Channel, name: &str, password: &str) -> Result<Option<Token>, Status> {
    let mut login = Request::new(AuthenticateRequest { name: name.to_owned(), password: password.to_owned() });
    login.metadata_mut().insert(DIAGNOSIS_LOGIN, MetadataValue::from_static("true"));
    log_in(channel, login).await
}

async fn log_in(channel: &Channel, login: Request<AuthenticateRequest>) -> Result<Option<Token>, Status> {
    match AuthClient::new(channel.clone()).authenticate(login).await {
        Ok(answer) => {
            let token = answer.into_inner().token.parse();
            token.map(Some).map_err(|_| Status::internal("the server returned an invalid token"))
        }
        Err(status) if [error::AUTH_NOT_ENABLED.message, USERS_UNKNOWN].contains(&status.message()) => Ok(None),
        Err(status) => Err(status),
    }
}

/// A request with `message` and the user's token.
pub fn signed<T>(message: T, token: Option<&Token>) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.clone());
    }
    request
}
