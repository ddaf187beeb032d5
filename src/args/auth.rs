//! `--auth-token`: the kind of tokens. The key files are read while the flag is parsed, so that a wrong key is reported like any other
//! invalid flag.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use braid_command::duration::duration;
use braid_proto::typed::{bare, without_gaps};
use braid_proxy::auth::config::TokenKind;
use braid_proxy::auth::jwt::{Jwt, TTL};

/// `simple`, or `jwt,sign-method=METHOD,priv-key=FILE,pub-key=FILE,ttl=5m`.
#[derive(Clone, Debug)]
pub struct Tokens(pub TokenKind);

/// Why `--auth-token` is invalid.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct TokensError(String);

impl FromStr for Tokens {
    type Err = TokensError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let wrong = |why: String| Err(TokensError(why));
        let list = without_gaps(text);
        let mut parts = list.split(',').map(bare);
        match (parts.next().unwrap_or_default(), list.contains(',')) {
            ("simple", false) => return Ok(Self(TokenKind::Simple)),
            ("jwt", _) => {}
            _ => return wrong(format!("{text:?} must be simple, or jwt,sign-method=METHOD,priv-key=FILE")),
        }
        let (mut method, mut public, mut private, mut ttl) = ("", None, None, TTL);
        for part in parts {
            let Some((name, value)) = part.split_once('=') else {
                return wrong(format!("{part:?} must be NAME=VALUE"));
            };
            match name {
                "sign-method" => method = value,
                "pub-key" => public = Some(file(value)?),
                "priv-key" => private = Some(file(value)?),
                "ttl" => ttl = seconds(value)?,
                name => return wrong(format!("{name:?} must be one of sign-method, priv-key, pub-key, ttl")),
            }
        }
        let jwt = Jwt::new(method, public.as_deref(), private.as_deref(), ttl).map_err(TokensError)?;
        Ok(Self(TokenKind::Jwt(Arc::new(jwt))))
    }
}

fn file(path: &str) -> Result<Vec<u8>, TokensError> {
    std::fs::read(path).map_err(|error| TokensError(format!("cannot read {path}: {error}")))
}

fn seconds(text: &str) -> Result<Duration, TokensError> {
    let wrong = || TokensError(format!("ttl is {text:?}, but must be a duration of at least a second, such as 5m"));
    duration(text).filter(|ttl| ttl.as_secs() > 0).ok_or_else(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_simple_or_signed_with_a_key_that_is_there() {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("secret");
        std::fs::write(&key, "a secret").unwrap();
        let read = |text: &str| text.parse::<Tokens>().map_err(|why| why.to_string());
        assert!(matches!(read("simple"), Ok(Tokens(TokenKind::Simple))));
        let jwt = format!("jwt,sign-method=HS256,priv-key={},ttl=10m", key.display());
        for text in [jwt.clone(), format!("{jwt},")] {
            assert!(matches!(read(&text), Ok(Tokens(TokenKind::Jwt(_)))), "{text}");
        }
        let refused = |text: &str| read(text).expect_err("refused");
        assert!(refused("other").contains("must be simple, or jwt"));
        assert!(refused("simple,ttl=1m").contains("must be simple, or jwt"));
        assert!(refused(&format!("{jwt},color=red")).contains("\"color\" must be one of"));
        assert!(refused(&format!("{jwt},ttl=0s")).contains("at least a second"));
        assert!(refused("jwt,sign-method=HS256,priv-key=/nowhere").starts_with("cannot read /nowhere"));
        assert!(refused("jwt").starts_with("sign-method is missing"));
    }
}
