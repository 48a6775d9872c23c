//! Replaces the endpoints that have left the cluster with [stand-ins](StandIns).

use std::convert::Infallible;

use client::{Client, Error};
use command::stand_ins::{Answer, StandInFile, StandIns, refresh_pause};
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
        let mut failure_count = 0_u32;
        loop {
            let has_failed = !self.refresh().await;
            self.driver.index_read_ended.notified().await;
            sleep(refresh_pause(failure_count)).await;
            failure_count = if has_failed { failure_count.saturating_add(1) } else { 0 };
        }
    }

    /// Returns whether a node has listed the members.
    pub async fn refresh(&mut self) -> bool {
        let Some(stand_ins) = &mut self.stand_ins else { return false };
        let client = self.driver.remote().client;
        let Some(changes) = stand_ins.refresh(|url| ask(&client, url)).await else { return false };
        if !changes.is_empty() {
            changes.iter().for_each(|change| log(change));
            self.driver.use_endpoints(stand_ins.endpoints());
        }
        if let Err(error) = self.file.save(stand_ins).await {
            log(&format!("the addresses of the members cannot be saved: {error}"));
        }
        true
    }
}

async fn ask(client: &Client, url: String) -> Answer {
    let Ok(client) = client.with_endpoints([url]) else { return Answer::Silent };
    match client.member_endpoints().await {
        Ok(view) => Answer::Members(view),
        Err(Error::Problem(problem)) if problem.kind.starts_with(api::PROBLEM_TYPE_PREFIX) => Answer::Refused,
        Err(_) => Answer::Silent,
    }
}
