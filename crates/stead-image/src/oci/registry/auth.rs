//! Answers a registry's authentication challenges with a password or a bearer token, following distribution's token
//! and OAuth2 specifications.

use super::{
    Registry,
    challenge::Challenge,
    credentials::{self, Credentials},
    error::{RegistryError, Result},
    http::{Payload, Request, Response},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderValue, Method, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use std::{
    collections::BTreeSet,
    path::PathBuf,
    time::{Duration, Instant},
};
use stead_http::forward_proxy::Server;
use url::Url;

/// The lifetime of a token whose response has no `expires_in`, in seconds.
const DEFAULT_LIFETIME_S: u64 = 60;
const MAX_LIFETIME_S: u64 = 24 * 3600;

/// The authentication state for one repository.
#[derive(Clone, Default)]
pub(super) struct Auth {
    files: Vec<PathBuf>,
    helpers: Vec<String>,
    /// The result of the search for credentials, which runs at the first challenge.
    credentials: Option<Option<Credentials>>,
    scopes: BTreeSet<String>,
    /// The realm and service of the last bearer challenge.
    token_server: Option<(String, Option<String>)>,
    header: Option<HeaderValue>,
    renew_at: Option<Instant>,
}

impl Auth {
    pub fn new(files: Vec<PathBuf>, helpers: Vec<String>, scope: String) -> Self {
        Self { files, helpers, scopes: BTreeSet::from([scope]), ..Self::default() }
    }

    /// Uses these credentials instead of searching for any.
    pub fn fixed(credentials: Option<Credentials>, scope: String) -> Self {
        Self { credentials: Some(credentials), scopes: BTreeSet::from([scope]), ..Self::default() }
    }

    /// Adds a scope to the token for later requests.
    pub fn add_scope(&mut self, scope: String) {
        if self.scopes.insert(scope) && self.renew_at.is_some() {
            self.renew_at = Some(Instant::now());
        }
    }
}

/// A token server's response.
#[derive(Default, Deserialize)]
struct Token {
    token: Option<String>,
    access_token: Option<String>,
    /// Some servers send a string instead of a number.
    #[serde(default)]
    expires_in: serde_json::Value,
}

impl Registry {
    /// Returns the `Authorization` header. A token is renewed before it expires, so that no upload is sent in vain.
    pub(super) fn authorization(&mut self) -> Result<Option<HeaderValue>> {
        if self.auth.renew_at.is_some_and(|at| at <= Instant::now()) {
            self.fetch_token()?;
        }
        Ok(self.auth.header.clone())
    }

    /// Handles a 401 response. Returns whether there are new credentials to retry with.
    pub(super) fn authorize(&mut self, refusal: &Response) -> Result<bool> {
        let headers = refusal.headers.get_all(header::WWW_AUTHENTICATE).iter();
        let known = headers.filter_map(|value| Challenge::parse(value.to_str().ok()?));
        // Prefer a token, which also works without credentials.
        let Some(challenge) = known.min_by_key(|challenge| *challenge == Challenge::Basic) else {
            return Ok(false);
        };
        if self.auth.credentials.is_none() {
            self.auth.credentials =
                Some(credentials::find(&self.auth.files, &self.auth.helpers, &self.repository)?);
        }
        let value = match (challenge, self.auth.credentials.clone().flatten()) {
            (_, Some(Credentials::Bearer(token))) => format!("Bearer {token}"),
            (Challenge::Bearer { realm, service, scope }, _) => {
                self.auth.scopes.extend(scope.split_whitespace().map(str::to_owned));
                self.auth.token_server = Some((realm, service));
                return self.fetch_token().map(|()| true);
            }
            (Challenge::Basic, Some(Credentials::Password { user, password })) => basic(&user, &password),
            (Challenge::Basic, _) => return Err(RegistryError::NoCredentials { registry: self.name() }),
        };
        // Do not send a rejected password again, because that may lock the account.
        let value = self.secret(&value)?;
        Ok(self.auth.header.replace(value.clone()) != Some(value))
    }

    fn fetch_token(&mut self) -> Result<()> {
        let Some((realm, service)) = self.auth.token_server.clone() else { return Ok(()) };
        let mut url = Url::parse(&realm).map_err(|_| self.protocol_error("invalid token server URL"))?;
        let server = Server::of(&url).ok_or_else(|| self.protocol_error("invalid token server URL"))?;
        if self.server.is_tls && !server.is_tls && !self.insecure {
            return Err(self.protocol_error("the token server does not use TLS"));
        }
        let scopes: Vec<&str> = self.auth.scopes.iter().map(String::as_str).collect();
        let service = service.map(|service| format!("&service={}", encoded(&service))).unwrap_or_default();
        let form;
        let mut password_header = None;
        let request = match self.auth.credentials.clone().flatten() {
            Some(Credentials::Refresh(token)) => {
                let (scope, token) = (encoded(&scopes.join(" ")), encoded(&token));
                form = format!(
                    "grant_type=refresh_token&client_id=stead&scope={scope}{service}&refresh_token={token}"
                );
                let payload = Payload::Bytes(form.as_bytes(), "application/x-www-form-urlencoded");
                Request { payload, ..Request::new(Method::POST, url) }
            }
            other => {
                let mut query: Vec<String> = url.query().map(str::to_owned).into_iter().collect();
                query.extend(scopes.iter().map(|scope| format!("scope={}", encoded(scope))));
                if let Some(Credentials::Password { user, password }) = other {
                    query.push(format!("account={}", encoded(&user)));
                    password_header = Some(self.secret(&basic(&user, &password))?);
                }
                url.set_query(Some(&(query.join("&") + &service)));
                Request::new(Method::GET, url)
            }
        };
        let requested = Instant::now();
        let has_secret_body = request.method == Method::POST;
        let response = self.follow(request, |registry, request| {
            let is_token_server = Server::of(&request.url).as_ref() == Some(&server);
            if has_secret_body && !is_token_server {
                return Err(registry.protocol_error("refusing to send the identity token to another server"));
            }
            registry.client.send(request, password_header.as_ref().filter(|_| is_token_server))
        })?;
        let body = self.finish(response, "the token request")?;
        let given: Token = serde_json::from_slice(&body).unwrap_or_default();
        let token = [given.token, given.access_token].into_iter().flatten().find(|token| !token.is_empty());
        let token = token.ok_or_else(|| self.protocol_error("the token response contains no token"))?;
        self.auth.header = Some(self.secret(&format!("Bearer {token}"))?);
        let lifetime = given.expires_in.as_u64().or_else(|| given.expires_in.as_str()?.parse().ok());
        let lifetime =
            lifetime.filter(|seconds| *seconds > 0).unwrap_or(DEFAULT_LIFETIME_S).min(MAX_LIFETIME_S);
        self.auth.renew_at = Some(requested + Duration::from_secs(lifetime) * 3 / 4);
        Ok(())
    }

    /// Returns a header value that is hidden from debug output.
    fn secret(&self, text: &str) -> Result<HeaderValue> {
        let invalid = |_| self.protocol_error("the token is not a valid header value");
        let mut value = HeaderValue::from_str(text).map_err(invalid)?;
        value.set_sensitive(true);
        Ok(value)
    }
}

fn basic(user: &str, password: &str) -> String {
    format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))
}

/// Percent-encodes a query or form value.
fn encoded(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}
