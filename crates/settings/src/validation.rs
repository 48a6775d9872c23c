//! Checks the constraints that involve several settings.

use std::net::SocketAddr;

use transport::secret;

use super::{FoundingPolicy, Settings, SettingsError};

/// Checks that the settings are consistent. `describe_source` returns the flag, variable or file location
/// that set a key, for use in error messages.
pub(super) fn validate(
    settings: &Settings,
    describe_source: &dyn Fn(&str) -> String,
) -> Result<(), SettingsError> {
    if settings.is_follower() {
        validate_follower(settings, describe_source)?;
    } else {
        reject_follower_settings(settings, describe_source)?;
    }
    // Each hint is the first of three alternatives in the message below, so it ends with a comma.
    let gossip_hint = "set a cluster secret with --secret-file (mangrove secret new FILE creates one), ";
    let (http_risk, http_hint) = if settings.open_prefix.is_empty() {
        match (settings.require_token, settings.http_cert.is_some()) {
            (true, _) => {
                ("anyone on the network could read the tokens", "encrypt with --http-cert and --http-key, ")
            }
            (false, true) => {
                ("anyone could read and write data", "require access tokens with --require-token, ")
            }
            (false, false) => (
                "anyone could read and write data",
                "require access tokens with --require-token and encrypt with --http-cert and --http-key, ",
            ),
        }
    } else {
        ("anyone could read the open prefixes", "remove --open-prefix, ")
    };
    let is_http_protected = settings.protects_all_keys() && settings.http_cert.is_some();
    // A follower does not open the gossip port.
    let is_gossip_protected = settings.has_secret() || settings.is_follower();
    for (key, address, is_protected, risk, hint) in [
        ("http", Some(settings.http), is_http_protected, http_risk, http_hint),
        ("redis", settings.redis, is_http_protected, http_risk, http_hint),
        ("gossip", Some(settings.gossip), is_gossip_protected, "anyone could join the cluster", gossip_hint),
    ] {
        let Some(address) = address else { continue };
        if !is_protected && !settings.insecure && !address.ip().is_loopback() {
            return Err(SettingsError(format!(
                "{} is {address}, which other machines can reach, and {risk}: {hint}choose a loopback address like \
                 127.0.0.1:{}, or add --insecure if the network is private",
                describe_source(key),
                address.port()
            )));
        }
    }
    validate_peer_security(settings, describe_source)?;
    validate_client_security(settings, describe_source)?;
    if settings.is_follower() {
        return validate_ports(settings);
    }
    validate_rejoin(settings, describe_source)?;
    if !settings.catalogue_prefix.is_empty() && !settings.forget_deletes {
        return Err(SettingsError(format!(
            "{} needs forget_deletes, or every start would briefly show all values that have ever expired: turn forget_deletes on",
            describe_source("catalogue_prefix")
        )));
    }
    if settings.gossip.ip().is_unspecified() && settings.advertise.is_none() {
        return Err(SettingsError(format!(
            "{} is {}, which other nodes cannot connect to: add --advertise HOST:{} with the host name or \
             address that they should use",
            describe_source("gossip"),
            settings.gossip,
            settings.gossip.port()
        )));
    }
    validate_ports(settings)
}

/// Checks that no two listeners share a port.
fn validate_ports(settings: &Settings) -> Result<(), SettingsError> {
    let gossip_address = if settings.is_follower() { None } else { Some(settings.gossip) };
    let (http, gossip) = (("HTTP", "--http", Some(settings.http)), ("gossip", "--gossip", gossip_address));
    let redis = ("Redis", "--redis", settings.redis);
    for ((name, flag, address), (other_name, other_flag, other_address)) in
        [(http, gossip), (http, redis), (gossip, redis)]
    {
        if let Some((address, _)) =
            address.zip(other_address).filter(|(address, other)| addresses_conflict(*address, *other))
        {
            return Err(SettingsError(format!(
                "{name} and {other_name} cannot both listen on port {}: change {flag} or {other_flag}",
                address.port()
            )));
        }
    }
    Ok(())
}

/// Checks that a node that has discarded its store can join again, and cannot found a second cluster.
fn validate_rejoin(
    settings: &Settings,
    describe_source: &dyn Fn(&str) -> String,
) -> Result<(), SettingsError> {
    let problem = if !settings.rejoin {
        return Ok(());
    } else if settings.has_no_other_seed() {
        "the node would then found a second cluster: add --join with the other members".to_owned()
    } else if settings.found == FoundingPolicy::On {
        format!("{} could then found a second cluster: set it to together or off", describe_source("found"))
    } else if settings.require_data {
        format!("{} forbids that: remove one of them", describe_source("require_data"))
    } else {
        return Ok(());
    };
    Err(SettingsError(format!(
        "{} lets the node start again without data, but {problem}",
        describe_source("rejoin")
    )))
}

/// Returns the key of the first setting that is set.
fn first_set<const N: usize>(settings: [(&'static str, bool); N]) -> Option<&'static str> {
    settings.into_iter().find_map(|(key, is_set)| is_set.then_some(key))
}

/// Checks the settings of a follower.
fn validate_follower(
    settings: &Settings,
    describe_source: &dyn Fn(&str) -> String,
) -> Result<(), SettingsError> {
    let follow = describe_source("follow");
    let membership = [("join", !settings.join.is_empty()), ("found", settings.found != FoundingPolicy::Off)];
    let secrets = [("secret", settings.secret.is_some()), ("secret_file", settings.secret_file.is_some())];
    let message = if let Some(key) = first_set(membership) {
        format!(
            "{follow} makes this node a follower, but {} makes it a member: remove one of them",
            describe_source(key)
        )
    } else if let Some(key) = first_set(secrets) {
        format!(
            "{follow} makes this node a follower, which must not hold the cluster secret: remove {}, and give it \
             an access token with --follow-token-file",
            describe_source(key)
        )
    } else if settings.follow_token.is_some() && settings.follow_token_file.is_some() {
        format!(
            "{} and {} both set the follower's access token: remove one of them",
            describe_source("follow_token"),
            describe_source("follow_token_file")
        )
    } else if settings.relay.is_none() && settings.follower_slots() > 0 {
        format!(
            "{} is set, but only a relay feeds other followers: add --relay URL with the address at which they \
             reach this node",
            describe_source("followers_max")
        )
    } else if settings.relay.is_some() && settings.follower_slots() == 0 {
        format!(
            "{} is 0, but a relay must feed followers: raise it, or remove {}",
            describe_source("followers_max"),
            describe_source("relay")
        )
    } else if settings.relay.as_ref().is_some_and(|url| url.starts_with("http://"))
        && settings.http_cert.is_some()
    {
        format!("{} must begin with https://, because this node serves HTTPS", describe_source("relay"))
    } else if settings.relay.as_deref().is_some_and(is_wildcard_url) {
        format!(
            "{} must be an address at which other followers can reach this node, not 0.0.0.0, :: or port 0",
            describe_source("relay")
        )
    } else if settings.relay.as_ref().is_some_and(|url| settings.follow.iter().all(|seed| seed == url)) {
        format!(
            "{} must be this node's own address, but it is also the only address in {follow}",
            describe_source("relay")
        )
    } else if settings.memory && settings.require_data {
        format!(
            "{} needs a data directory, but {} uses none: remove one of them",
            describe_source("require_data"),
            describe_source("memory")
        )
    } else {
        return Ok(());
    };
    Err(SettingsError(message))
}

/// Returns whether `url` has an address or port that is meaningful only for binding a socket.
fn is_wildcard_url(url: &str) -> bool {
    let Ok(uri) = url.parse::<hyper::Uri>() else { return false };
    let address = uri.host().and_then(|host| host.trim_matches(['[', ']']).parse::<std::net::IpAddr>().ok());
    uri.port_u16() == Some(0) || address.is_some_and(|address| address.is_unspecified())
}

/// Rejects the settings that suggest that a member was meant to be a follower. Such a node would otherwise
/// create a cluster of its own.
fn reject_follower_settings(
    settings: &Settings,
    describe_source: &dyn Fn(&str) -> String,
) -> Result<(), SettingsError> {
    let follower_setting = first_set([
        ("relay", settings.relay.is_some()),
        ("memory", settings.memory),
        ("staleness_max", settings.staleness_max.is_some()),
        ("follow_prefix", settings.follow_prefix.is_some()),
        ("open_prefix", !settings.open_prefix.is_empty()),
        ("follow_token", settings.follow_token.is_some()),
        ("follow_token_file", settings.follow_token_file.is_some()),
        ("follow_cert", settings.follow_cert.is_some()),
        ("follow_ca", settings.follow_ca.is_some()),
    ]);
    follower_setting.map_or(Ok(()), |key| {
        Err(SettingsError(format!(
            "{} applies only to followers: add --follow URL with the address of a member, or remove it",
            describe_source(key)
        )))
    })
}

/// Checks that the cluster secret has only one source, and that custom certificates are configured
/// completely.
fn validate_peer_security(
    settings: &Settings,
    describe_source: &dyn Fn(&str) -> String,
) -> Result<(), SettingsError> {
    if settings.secret.is_some() && settings.secret_file.is_some() {
        return Err(SettingsError(format!(
            "{} and {} both set the cluster secret: remove one of them",
            describe_source("secret"),
            describe_source("secret_file")
        )));
    }
    if settings.secret_file.as_deref().is_some_and(secret::file_name_contains_secret) {
        return Err(SettingsError(format!(
            "{} must be the path of a file, but its value looks like a secret: store the secret in a file with a different \
             name (mangrove secret new FILE creates a secret and its file)",
            describe_source("secret_file")
        )));
    }
    let tls_files = [&settings.tls_cert, &settings.tls_key, &settings.tls_ca];
    let tls_file_count = tls_files.iter().filter(|file| file.is_some()).count();
    if tls_file_count != 0 && tls_file_count != tls_files.len() {
        return Err(SettingsError(
            "tls_cert, tls_key and tls_ca must be set together: set all three, or none to derive certificates from the secret"
                .to_owned(),
        ));
    }
    if tls_file_count != 0 && !settings.has_secret() {
        return Err(SettingsError(format!(
            "{} also needs a cluster secret, which encrypts heartbeats: add --secret-file",
            describe_source("tls_cert")
        )));
    }
    Ok(())
}

/// Checks that the settings for HTTPS and access tokens are complete.
fn validate_client_security(
    settings: &Settings,
    describe_source: &dyn Fn(&str) -> String,
) -> Result<(), SettingsError> {
    if settings.http_cert.is_some() != settings.http_key.is_some() {
        return Err(SettingsError(
            "http_cert and http_key must be set together: set both, or neither to serve plain HTTP"
                .to_owned(),
        ));
    }
    if settings.http_client_ca.is_some() && settings.http_cert.is_none() {
        return Err(SettingsError(format!(
            "{} needs HTTPS: add --http-cert and --http-key",
            describe_source("http_client_ca")
        )));
    }
    if settings.follow_key.is_some() && settings.follow_cert.is_none() {
        return Err(SettingsError(format!(
            "{} needs its certificate: add --follow-cert",
            describe_source("follow_key")
        )));
    }
    if settings.require_token && !settings.has_secret() && !settings.is_follower() {
        return Err(SettingsError(format!(
            "{} needs a cluster secret, from which the built-in admin token is derived: add --secret-file (mangrove secret new FILE \
             creates one)",
            describe_source("require_token")
        )));
    }
    Ok(())
}

fn addresses_conflict(first: SocketAddr, second: SocketAddr) -> bool {
    let ips_overlap =
        first.ip() == second.ip() || first.ip().is_unspecified() || second.ip().is_unspecified();
    first.port() != 0 && first.port() == second.port() && ips_overlap
}
