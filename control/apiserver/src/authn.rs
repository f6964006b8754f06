//! Authentication: by client certificate, by bearer token, or anonymous.

#![deny(clippy::indexing_slicing, clippy::string_slice)]

mod configuration;
mod configured;
mod impersonation;
mod issuer_keys;
pub(crate) mod jwt;
mod oidc;
mod service_account;
mod token;
mod token_cache;
mod webhook;

pub(crate) use self::configured::Configured;
pub(crate) use self::impersonation::{Impersonation, LEGACY};
pub(crate) use self::service_account::{ObjectRef, PrivateClaims, ServiceAccountTokens};
pub(crate) use self::token::{BOOTSTRAPPERS, ReviewError, TokenAuthenticator};
pub(crate) use self::webhook::TokenWebhook;
