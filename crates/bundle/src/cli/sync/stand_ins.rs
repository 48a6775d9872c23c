//! Replaces the endpoints that have left the cluster with [stand-ins](StandIns).

use std::convert::Infallible;

use command::stand_ins::{StandInFile, StandIns, refresh_pause};
use tokio::time::sleep;

use super::{Driver, log};
use crate::system::directory::MARKER;

pub(super) struct EndpointRefresher<'a> {
    driver: &'a Driver<'a>,
    /// `None` if the agent could not verify a new address with the cluster's CA.
    stand_ins: Option<StandIns>,
    file: StandInFile,
}

impl<'a> EndpointRefresher<'a> {
    /// Applies the saved stand-ins.
    pub async fn load(driver: &'a Driver<'a>) -> Self {
        let file = StandInFile::new(driver.arguments.dir.clone(), MARKER);
        let mut stand_ins = None;
        if let Some(initial) = StandIns::new(&driver.connector.endpoints_with_own_ca()) {
            driver.use_endpoints(stand_ins.insert(file.load(initial).await).endpoints());
        }
        Self { driver, stand_ins, file }
    }

    /// Refreshes when a read of the index ends, which happens at least once a minute.
    pub async fn run(&mut self) -> Infallible {
        loop {
            self.refresh().await;
            sleep(refresh_pause()).await;
            self.driver.index_read_ended.notified().await;
        }
    }

    pub async fn refresh(&mut self) {
        let Some(stand_ins) = &mut self.stand_ins else { return };
        let client = &self.driver.remote().client;
        let changes = stand_ins
            .refresh(|url| async move { client.with_endpoints([url]).ok()?.member_endpoints().await.ok() })
            .await;
        if !changes.is_empty() {
            changes.iter().for_each(|change| log(change));
            self.driver.use_endpoints(stand_ins.endpoints());
        }
        if let Err(error) = self.file.save(stand_ins).await {
            log(&format!("the addresses of the members cannot be saved: {error}"));
        }
    }
}
