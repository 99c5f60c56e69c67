//! Profiles of preferences, one for each subject.

use bizra_domain::preference::{
    PreferenceProfile, PreferenceSubjectId, PreferenceSubjectPagination,
};

use crate::items::{Item, ItemChanges, ItemKind, ItemQuery, NewItem, WRITE_ATTEMPTS_MAX};
use crate::protocol::Bytea;
use crate::{Database, DatabaseError};

const KIND: ItemKind = ItemKind::Preferences;

fn damaged(error: impl std::fmt::Display) -> DatabaseError {
    DatabaseError(format!("stored preferences are damaged: {error}"))
}

fn to_profile(item: &Item) -> Result<PreferenceProfile, DatabaseError> {
    PreferenceProfile::from_bytes(&item.parse_head::<Bytea<Vec<u8>>>()?.0).map_err(damaged)
}

impl Database {
    /// Reads the preferences of a subject; empty if it is unknown.
    pub async fn read_preferences(
        &self,
        subject: &PreferenceSubjectId,
    ) -> Result<PreferenceProfile, DatabaseError> {
        let collection = self.list_items(KIND, subject.as_str(), 0).await?;
        collection.items.first().map_or_else(|| Ok(PreferenceProfile::default()), to_profile)
    }

    /// Lists a page of subjects with their preferences, by name.
    pub async fn list_preferences(
        &self,
        page: &PreferenceSubjectPagination,
    ) -> Result<Vec<(PreferenceSubjectId, PreferenceProfile)>, DatabaseError> {
        let after = page.after.as_ref().map(PreferenceSubjectId::as_str);
        let items = self
            .find_items(KIND, ItemQuery { after, limit: Some(page.limit), ..ItemQuery::default() })
            .await?;
        items
            .iter()
            .map(|it| {
                Ok((PreferenceSubjectId::parse(&it.owner).map_err(damaged)?, to_profile(it)?))
            })
            .collect()
    }

    /// Applies `change` to the preferences of a subject, and returns its result. It is called again after a concurrent change.
    /// `created_ms` is the date of a new profile, if that is not now.
    pub async fn update_preferences<T, E>(
        &self,
        subject: &PreferenceSubjectId,
        created_ms: Option<i64>,
        change: impl Fn(&mut PreferenceProfile) -> Result<T, E>,
    ) -> Result<Result<T, E>, DatabaseError> {
        let _writer = self.lock_collection(KIND, subject.as_str()).await?;
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let collection = self.list_items(KIND, subject.as_str(), 0).await?;
            let mut profile =
                collection.items.first().map(to_profile).transpose()?.unwrap_or_default();
            let output = change(&mut profile);
            let mut changes = ItemChanges::default();
            if output.is_err() || (profile.is_empty() && collection.items.is_empty()) {
                return Ok(output);
            } else if profile.is_empty() {
                changes.deletes.push(String::new());
            } else {
                let item = NewItem::new("", &Bytea(profile.to_bytes().map_err(damaged)?));
                changes.puts.push(NewItem { created_ms, ..item });
            }
            if self
                .write_items(KIND, subject.as_str(), collection.version, changes)
                .await?
                .is_some()
            {
                return Ok(output);
            }
        }
        Err(DatabaseError::contention())
    }
}
