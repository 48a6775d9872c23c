//! Gives `mangrove bench`, which has its own crate, the credentials of the other commands.

use ::bench::bench::Credentials;
use client::ClientOptions;
use command::error::CliError;

use crate::endpoint::CredentialArgs;

pub(super) type BenchArgs = ::bench::bench::BenchArgs<CredentialArgs>;

pub(super) async fn run(arguments: BenchArgs) -> Result<(), CliError> {
    ::bench::bench::run(arguments.into_benchmark(read_credentials)?).await
}

fn read_credentials(arguments: CredentialArgs) -> Result<Credentials, CliError> {
    let ClientOptions { token, authorities, .. } = arguments.add_credentials(ClientOptions::default())?;
    let certificate = arguments.read_certificate()?;
    let endpoints = arguments.endpoints_from_file.into_inner().unwrap_or_default();
    Ok(Credentials { token, authorities, certificate, endpoints })
}
