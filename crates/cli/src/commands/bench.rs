//! Gives `mangrove bench`, which has its own crate, the credentials of the other commands.

use command::error::CliError;

use crate::endpoint::CredentialArgs;

pub(super) type BenchArgs = ::bench::bench::BenchArgs<CredentialArgs>;

pub(super) async fn run(arguments: BenchArgs) -> Result<(), CliError> {
    ::bench::bench::run(arguments.into_benchmark(|credentials| credentials.load().cloned())?).await
}
