//! `braid admin credential`: prints the credential that peer ports require while authentication is enabled.

use anyhow::{Result, anyhow, ensure};
use braid_command::client::AuthDeniedError;
use braid_control::pb::PeerCredentialRequest;
use serde::Serialize;

use crate::connection::AdminSession;
use crate::output::CommandOutput;

#[derive(Serialize)]
pub struct CredentialView {
    credential: String,
}

pub async fn run(connection: &mut AdminSession) -> Result<CredentialView> {
    // Once the login is known to work, a denial can only mean that the user is not root.
    connection.find_endpoint().await?;
    let answer =
        connection.query(PeerCredentialRequest {}).await.map_err(|error| match error.is::<AuthDeniedError>() {
            true => anyhow!("the credential requires a user with the role root"),
            false => error,
        });
    let credential = answer?.credential;
    ensure!(!credential.is_empty(), "authentication is not enabled, so peer ports require no credential");
    Ok(CredentialView { credential })
}

impl CommandOutput for CredentialView {
    fn text(&self) -> String {
        format!("{}\n", self.credential)
    }
}
