//! The settings with the password that is in force now.

use super::Settings;
use crate::failure::Failure;
use crate::password;

/// Where the configuration has it.
const OWNER: &str = "source.postgres";

impl Settings {
    /// The failure if the server asks for a password.
    pub fn lacks_password(&self) -> Failure {
        Failure::fixable(format!(
            "role `{}` requires a password, but none is configured",
            self.user
        ))
        .fix("set the environment variable `PGPASSWORD` or `source.postgres.password`")
    }

    /// It blocks for as long as a command takes.
    pub fn renewed(&self) -> Result<Self, Failure> {
        let Some(source) = &self.password_source else { return Ok(self.clone()) };
        let password = password::look_up(source, OWNER)?;
        Ok(Self { password: Some(password), ..self.clone() })
    }
}

pub(super) async fn renewed(settings: &Settings) -> Result<Settings, Failure> {
    let Some(source) = &settings.password_source else { return Ok(settings.clone()) };
    let password = password::wait_for(source, OWNER).await?;
    Ok(Settings { password: Some(password), ..settings.clone() })
}
