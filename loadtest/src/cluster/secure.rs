//! TLS and users, the same for braid and etcd: certificates that both accept, and a user with access to every key.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use braid_proto::etcd::authpb::{Permission, permission::Type};
use braid_proto::etcd::etcdserverpb::auth_client::AuthClient;
use braid_proto::etcd::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest,
};
use braid_tls::{CertificateAuthority, TlsCredentials, TlsFile, TlsSettings};
use bytes::Bytes;

use crate::client::EndpointAddress;

/// How many days the certificates are valid.
const DAYS: i64 = 30;
const USER: &str = "bench";
const PASSWORD: &str = "bench";

/// Creates certificates in `dir`. Returns the credentials for clients, and the flags for members, which use the certificates for clients
/// and for each other.
pub fn certificates(dir: &Path) -> anyhow::Result<(Arc<TlsCredentials>, Vec<String>)> {
    let authority = CertificateAuthority::new("loadtest")?;
    let member = authority.certificate("member", &["127.0.0.1".to_owned(), "localhost".to_owned()], DAYS)?;
    let write = |name: &str, text: &str| {
        let path = dir.join(name);
        fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
        anyhow::Ok(path)
    };
    let trusted = write("ca.pem", &authority.pair().certificate)?;
    let [certificate, key] = [write("member.pem", &member.certificate)?, write("member-key.pem", &member.key)?];
    let authorities = Some(TlsFile { flag: "the certificate", path: trusted.clone() });
    let credentials = TlsCredentials::load(TlsSettings { authorities, ..TlsSettings::default() })?;
    let flags = [
        ("--cert-file", &certificate),
        ("--key-file", &key),
        ("--peer-cert-file", &certificate),
        ("--peer-key-file", &key),
        ("--peer-trusted-ca-file", &trusted),
    ];
    let flags = flags.into_iter().flat_map(|(flag, path)| [flag.to_owned(), path.display().to_string()]);
    Ok((Arc::new(credentials), flags.chain(["--peer-client-cert-auth".to_owned()]).collect()))
}

/// Enables authentication, and logs in a user with access to every key. Returns the token.
pub async fn log_in(endpoint: &EndpointAddress) -> anyhow::Result<String> {
    let mut auth = AuthClient::new(endpoint.channel().await?);
    let everything = Bytes::from_static(b"\0");
    let perm = Permission { perm_type: Type::Readwrite.into(), key: everything.clone(), range_end: everything };
    auth.role_add(AuthRoleAddRequest { name: USER.to_owned() }).await?;
    auth.role_grant_permission(AuthRoleGrantPermissionRequest { name: USER.to_owned(), perm: Some(perm) }).await?;
    for (name, role) in [("root", "root"), (USER, USER)] {
        let password = PASSWORD.to_owned();
        auth.user_add(AuthUserAddRequest { name: name.to_owned(), password, ..Default::default() }).await?;
        auth.user_grant_role(AuthUserGrantRoleRequest { user: name.to_owned(), role: role.to_owned() }).await?;
    }
    auth.auth_enable(AuthEnableRequest {}).await?;
    let login = AuthenticateRequest { name: USER.to_owned(), password: PASSWORD.to_owned() };
    Ok(auth.authenticate(login).await?.into_inner().token)
}
