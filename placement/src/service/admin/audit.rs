//! Records the admin calls that change the cluster. They can arrive on the peer port without having passed a proxy.
//!
//! Calls from proxies are recorded too: any caller could claim to be one.

use braid_control::admin::messages;
use braid_control::audit::{AuditKind, AuditRecord, Audited, RemoteCaller};
use braid_control::pb::admin_server::Admin;
use tonic::{Request, Response, Status};

use super::AdminService;

/// The admin service with audit records.
pub struct AuditedAdmin(pub AdminService);

/// Begins the record of a call to `function`, which is the method's name in snake case.
fn begin(function: &str, request: &Request<impl Audited>) -> AuditRecord {
    let method: String = function.split('_').map(|word| word[..1].to_uppercase() + &word[1..]).collect();
    let remote = request.extensions().get::<RemoteCaller>().cloned().unwrap_or_default();
    let mut record = AuditRecord::new("peer", method.into(), remote);
    request.get_ref().describe(&mut record);
    record
}

macro_rules! call {
    (order: $self:ident, $request:ident, $method:ident) => {{
        let mut record = begin(stringify!($method), &$request);
        let response = $self.0.$method($request).await;
        match response.as_ref().map(Response::get_ref) {
            // This member has only named the leader.
            Ok(answer) if answer.header.as_ref().is_some_and(|header| header.refused) => record.kind = AuditKind::Query,
            Ok(answer) => record.end_order(&answer.failed),
            Err(status) => record.end(Some(status)),
        }
        drop(record);
        response
    }};
    ($kind:ident: $self:ident, $request:ident, $method:ident) => {
        $self.0.$method($request).await
    };
}

macro_rules! audited {
    ($($(#[$doc:meta])* $method:ident($request:ident) -> $response:ident: $kind:ident, $repeat:ident;)*) => {
        #[tonic::async_trait]
        impl Admin for AuditedAdmin {
            $(async fn $method(&self, request: Request<messages::$request>) -> Result<Response<messages::$response>, Status> {
                call!($kind: self, request, $method)
            })*
        }
    };
}

braid_control::admin_calls!(audited);
