//! How commands log in.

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
    let login = AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
    match AuthClient::new(channel.clone()).authenticate(login).await {
        Ok(answer) => {
            let token = answer.into_inner().token.parse();
            token.map(Some).map_err(|_| Status::internal("the server returned an invalid token"))
        }
        Err(status) if status.message() == error::AUTH_NOT_ENABLED.message => Ok(None),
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
