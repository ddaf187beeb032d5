//! Maps each request to its call of the admin service, and defines what all responses have in common.

use braid_control::admin::messages::*;
use braid_control::pb::admin_client::AdminClient;
use braid_proto::pb::PlacementHeader;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

/// A request to the admin service.
pub trait AdminRpc: Clone {
    type Answer;

    /// Whether it is answered without a leader too.
    const IS_DIAGNOSIS: bool = false;

    fn send(
        client: &mut AdminClient<Channel>,
        request: Request<Self>,
    ) -> impl Future<Output = Result<Response<Self::Answer>, Status>>;

    /// The header, by which placement's leader identifies its answers.
    fn header(answer: &Self::Answer) -> Option<&PlacementHeader>;

    /// Whether another endpoint may know more.
    fn is_weak(_: &Self::Answer) -> bool {
        false
    }
}

/// A request that placement can reject, with a reason that people can read.
pub trait AdminMutation: AdminRpc {
    /// The reason; empty if the request was carried out.
    fn failed(answer: &Self::Answer) -> &str;
}

macro_rules! asks {
    ($($(#[$doc:meta])* $method:ident($request:ident) -> $answer:ident: $kind:ident, $repeat:ident;)*) => {
        $(impl AdminRpc for $request {
            type Answer = $answer;

            async fn send(
                client: &mut AdminClient<Channel>,
                request: Request<Self>,
            ) -> Result<Response<Self::Answer>, Status> {
                client.$method(request).await
            }

            fn header(answer: &Self::Answer) -> Option<&PlacementHeader> {
                answer.header.as_ref()
            }

            also!($kind $answer);
        }

        order!($kind $request $answer);)*
    };
}

/// What differs between calls.
macro_rules! also {
    (diagnosis $answer:ident) => {
        const IS_DIAGNOSIS: bool = true;

        /// When placement has no leader, any of its members answers, including one that is cut off from a leader that the others have.
        fn is_weak(answer: &$answer) -> bool {
            !answer.members.is_empty() && answer.members.iter().all(|member| !member.leads)
        }
    };
    ($kind:ident $answer:ident) => {};
}

macro_rules! order {
    (order $request:ident $answer:ident) => {
        impl AdminMutation for $request {
            fn failed(answer: &$answer) -> &str {
                &answer.failed
            }
        }
    };
    ($kind:ident $request:ident $answer:ident) => {};
}

braid_control::admin_calls!(asks);
