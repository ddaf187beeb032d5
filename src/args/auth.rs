//! `--auth-token`: the kind of tokens. The key files are read while the flag is parsed, so that a wrong key is reported like any other
//! invalid flag.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::user_input::{trim_input, without_gaps};
use braid_proxy::auth::config::TokenKind;
use braid_proxy::auth::jwt::{Jwt, TTL};

use super::types::DurationFlag;

/// A JWT expires at a whole second.
const TTL_MIN: Duration = Duration::from_secs(1);

/// `simple`, or `jwt,sign-method=METHOD,priv-key=FILE,pub-key=FILE,ttl=5m`.
#[derive(Clone, Debug)]
pub struct AuthTokenFlag {
    pub kind: TokenKind,
    /// Options that etcd starts with, and that are ignored or adjusted here.
    pub warnings: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct TokensError(String);

impl FromStr for AuthTokenFlag {
    type Err = TokensError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let wrong = |why: String| Err(TokensError(why));
        let list = without_gaps(text);
        let mut parts = list.split(',').map(trim_input);
        let (kind, mut warnings) = (parts.next().unwrap_or_default(), Vec::new());
        if !["simple", "jwt"].contains(&kind) {
            return wrong(format!("{text:?} must be simple, or jwt,sign-method=METHOD,priv-key=FILE"));
        }
        let (mut method, mut public, mut private, mut ttl) = ("", None, None, TTL);
        for part in parts {
            let Some((name, value)) = part.split_once('=') else {
                return wrong(format!("{part:?} must be NAME=VALUE"));
            };
            match (kind, name) {
                ("jwt", "sign-method") => method = value,
                ("jwt", "pub-key") => public = Some(file(value)?),
                ("jwt", "priv-key") => private = Some(file(value)?),
                ("jwt", "ttl") => {
                    ttl = value.parse::<DurationFlag>().map_err(|why| TokensError(format!("ttl: {why}")))?.0
                }
                _ => warnings.push(format!("ignoring the unknown option {name:?}")),
            }
        }
        if kind == "simple" {
            return Ok(Self { kind: TokenKind::Simple, warnings });
        }
        if ttl < TTL_MIN {
            ttl = TTL_MIN;
            warnings.push(format!("ttl is outside the supported range; using {ttl:?}"));
        }
        let jwt = Jwt::new(method, public.as_deref(), private.as_deref(), ttl).map_err(TokensError)?;
        Ok(Self { kind: TokenKind::Jwt(Arc::new(jwt)), warnings })
    }
}

fn file(path: &str) -> Result<Vec<u8>, TokensError> {
    std::fs::read(path).map_err(|error| TokensError(format!("cannot read {path}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_simple_or_signed_with_a_key_that_is_there() {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("secret");
        std::fs::write(&key, "a secret").unwrap();
        let read = |text: &str| text.parse::<AuthTokenFlag>().map_err(|why| why.to_string());
        assert!(matches!(read("simple"), Ok(AuthTokenFlag { kind: TokenKind::Simple, .. })));
        let jwt = format!("jwt,sign-method=HS256,priv-key={},ttl=10m", key.display());
        for text in [jwt.clone(), format!("{jwt},")] {
            assert!(matches!(read(&text), Ok(AuthTokenFlag { kind: TokenKind::Jwt(_), .. })), "{text}");
        }
        let rejected = |text: &str| read(text).expect_err("refused");
        assert!(rejected("other").contains("must be simple, or jwt"));
        assert_eq!(read(&format!("{jwt},color=red")).unwrap().warnings, ["ignoring the unknown option \"color\""]);
        for ttl in ["0", "500ms", "-5s"] {
            let tokens = read(&format!("{jwt},ttl={ttl}")).unwrap();
            assert_eq!(tokens.warnings, ["ttl is outside the supported range; using 1s"]);
            assert!(format!("{tokens:?}").contains("ttl: 1s"), "{tokens:?}");
        }
        assert!(rejected(&format!("{jwt},ttl=soon")).contains("is not a duration"));
        assert!(rejected("jwt,sign-method=HS256,priv-key=/nowhere").starts_with("cannot read /nowhere"));
        assert!(rejected("jwt").starts_with("sign-method is missing"));
    }
}
