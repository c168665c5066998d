//! Single requests to a bucket, in the forms that most servers accept. The caller retries them.

mod connections;
pub(crate) mod errors;
pub(crate) mod listing;
mod transport;
pub(crate) mod variables;

use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::{Buf as _, Bytes};
use futures_lite::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue};
use md5::{Digest as _, Md5};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::multipart::{MultipartStore as _, PartId};
use object_store::path::Path as ObjectPath;
use object_store::{
    Attribute, Attributes, ClientOptions, GetOptions, ObjectMeta, ObjectStore as _, ObjectStoreExt as _,
};

use self::transport::Transport;
use self::variables::Variables;
use crate::backend::{Fault, FaultKind, Listed, Page, blocking};
use crate::time::Time;

const UPLOAD_TAG: Attribute = Attribute::Metadata(std::borrow::Cow::Borrowed("upload"));

pub(crate) struct Bucket {
    client: AmazonS3,
    /// Builds clients that share the connections and the credentials of `client`.
    builder: AmazonS3Builder,
    options: ClientOptions,
    transport: Transport,
    variables: Variables,
    prefix: ObjectPath,
}

/// An upload in parts.
pub(crate) struct Multipart {
    path: ObjectPath,
    id: String,
    /// A random value in the metadata, which distinguishes the object from an older one of its name.
    tag: String,
}

/// The unread bytes of an answer.
pub(crate) struct Body {
    pub(crate) object_bytes: u64,
    /// Their position in the object.
    pub(crate) range: Range<u64>,
    chunk: Bytes,
    rest: stream::Boxed<object_store::Result<Bytes>>,
}

impl Bucket {
    pub(crate) fn connect(name: &str, prefix: ObjectPath, variables: Variables) -> Result<Self, String> {
        let (builder, options) = variables.configure(name)?;
        let failed = |error| variables.cause_of(&error);
        // The sources of credentials keep the library's own connections, with its rules for TLS.
        let credentials = builder.clone().build().map_err(failed)?.credentials().clone();
        let http = connections::client_of(&options, variables.ca_bundle()).map_err(|it| it.to_string())?;
        let transport = Transport::new(http, variables.silence_max()?);
        let builder = builder.with_credentials(credentials).with_http_connector(transport.clone());
        let client = builder.clone().with_client_options(options.clone()).build().map_err(failed)?;
        Ok(Self { client, builder, options, transport, variables, prefix })
    }

    pub(crate) fn has_prefix(&self) -> bool {
        !self.prefix.as_ref().is_empty()
    }

    pub(crate) async fn stat(&self, path: &str) -> Result<Listed, Fault> {
        let path = self.full(path);
        let object = match self.client.head(&path).await.map_err(|it| self.fault(&it)) {
            // The answer to HEAD has no body, so only GET shows the cause.
            Err(Fault { kind: FaultKind::Refused | FaultKind::Other, .. }) => {
                self.client.get(&path).await.map_err(|it| self.fault(&it))?.meta
            }
            object => object?,
        };
        Ok(listed_of(&object))
    }

    /// Requests a range or the whole object. A server without ranges always sends the whole object.
    pub(crate) async fn open(&self, path: &str, range: Option<Range<u64>>) -> Result<Body, Fault> {
        let path = self.full(path);
        let answer = match self.client.get_opts(&path, GetOptions::new().with_range(range)).await {
            Err(error) if errors::is_range_ignored(&error) => self.client.get(&path).await,
            answer => answer,
        };
        let answer = answer.map_err(|it| self.fault(&it))?;
        let (object_bytes, range) = (answer.meta.size, answer.range.clone());
        Ok(Body { object_bytes, range, chunk: Bytes::new(), rest: answer.into_stream() })
    }

    /// Reads the part of the range that the answer has, and skips the bytes before it.
    pub(crate) async fn read(&self, body: &mut Body, range: Range<u64>) -> Result<Bytes, Fault> {
        let end = range.end.min(body.range.end);
        let mut bytes = Vec::with_capacity(end.saturating_sub(range.start) as usize);
        while body.range.start < end {
            if body.chunk.is_empty() {
                let short = || Fault { kind: FaultKind::Transient, cause: "the answer ended early".into() };
                body.chunk = body.rest.next().await.ok_or_else(short)?.map_err(|it| self.fault(&it))?;
            }
            let used = body.chunk.len().min((end - body.range.start) as usize);
            let skipped = used.min(range.start.saturating_sub(body.range.start) as usize);
            bytes.extend_from_slice(&body.chunk[skipped..used]);
            body.chunk.advance(used);
            body.range.start += used as u64;
        }
        Ok(bytes.into())
    }

    /// Returns some entries, and the token of the next ones. A server may ignore `after`.
    pub(crate) async fn page(
        &self,
        folder: &str,
        after: &str,
        page_token: Option<String>,
    ) -> Result<(Page, Option<String>), Fault> {
        let folder = self.full(folder);
        let prefix = (!folder.as_ref().is_empty()).then(|| format!("{folder}/"));
        let has_offset = !after.is_empty() && page_token.is_none() && !self.variables.is_express();
        let offset = has_offset.then(|| format!("{}{after}", prefix.as_deref().unwrap_or_default()));
        let options =
            PaginatedListOptions { offset, page_token, delimiter: Some("/".into()), ..Default::default() };
        let listed = self.client.list_paginated(prefix.as_deref(), options).await;
        let listed = listed.map_err(|it| self.fault(&it))?;
        let mut page = Page::default();
        page.folders
            .extend(listed.result.common_prefixes.iter().filter_map(|it| Some(it.filename()?.into())));
        for object in &listed.result.objects {
            // Consoles create a folder as an empty object, which gets the empty name here.
            let name = if object.location == folder { None } else { object.location.filename() };
            page.objects.push(Listed { name: name.unwrap_or_default().into(), ..listed_of(object) });
        }
        Ok((page, listed.page_token.filter(|it| !it.is_empty())))
    }

    pub(crate) async fn put(&self, path: &str, bytes: Bytes) -> Result<(), Fault> {
        let put = self.client_for(&bytes).await?.put(&self.full(path), bytes.into()).await;
        put.map(drop).map_err(|it| self.fault(&it))
    }

    pub(crate) async fn delete(&self, path: &str) -> Result<(), Fault> {
        self.client.delete(&self.full(path)).await.map_err(|it| self.fault(&it))
    }

    pub(crate) async fn begin(&self, path: &str) -> Result<Multipart, Fault> {
        let tag = format!("{:016x}", RandomState::new().hash_one(path));
        let path = self.full(path);
        let attributes = Attributes::from_iter([(UPLOAD_TAG, tag.clone())]);
        let id = self.client.create_multipart_opts(&path, attributes.into()).await;
        Ok(Multipart { path, id: id.map_err(|it| self.fault(&it))?, tag })
    }

    pub(crate) async fn put_part(&self, to: &Multipart, index: usize, bytes: Bytes) -> Result<PartId, Fault> {
        let client = self.client_for(&bytes).await?;
        client.put_part(&to.path, &to.id, index, bytes.into()).await.map_err(|it| self.fault(&it))
    }

    pub(crate) async fn complete(&self, upload: &Multipart, parts: Vec<PartId>) -> Result<(), Fault> {
        let Err(error) = self.client.complete_multipart(&upload.path, &upload.id, parts).await else {
            return Ok(());
        };
        let fault = self.fault(&error);
        if fault.kind != FaultKind::Missing {
            return Err(fault);
        }
        // An earlier attempt may have succeeded without an answer.
        let object = self.client.get_opts(&upload.path, GetOptions::new().with_head(true)).await;
        match object.map_err(|it| self.fault(&it)) {
            Ok(object) if object.attributes.get(&UPLOAD_TAG).is_some_and(|it| **it == *upload.tag) => Ok(()),
            Err(other) if other.kind == FaultKind::Transient => Err(other),
            _ => Err(fault),
        }
    }

    pub(crate) async fn abort(&self, upload: &Multipart) -> Result<(), Fault> {
        self.client.abort_multipart(&upload.path, &upload.id).await.map_err(|it| self.fault(&it))
    }

    /// A client that sends and signs the checksum of these bytes, which Object Lock requires. Several
    /// providers refuse the library's `x-amz-checksum-*` headers, so it is `Content-MD5`.
    async fn client_for(&self, bytes: &Bytes) -> Result<AmazonS3, Fault> {
        if !self.variables.sends_md5() {
            return Ok(self.client.clone());
        }
        let bytes = bytes.clone();
        let digest = blocking(move || BASE64_STANDARD.encode(Md5::digest(&bytes))).await;
        let mut headers = HeaderMap::new();
        headers.insert("content-md5", HeaderValue::from_str(&digest).expect("Base64 is ASCII"));
        let options = self.options.clone().with_default_headers(headers);
        self.builder.clone().with_client_options(options).build().map_err(|it| self.fault(&it))
    }

    fn full(&self, path: &str) -> ObjectPath {
        let path = ObjectPath::parse(path).unwrap_or_else(|_| path.into());
        self.prefix.parts().chain(path.parts()).collect()
    }

    fn fault(&self, error: &object_store::Error) -> Fault {
        let kind = errors::kind_of(error, self.transport.has_answered());
        Fault { kind, cause: self.variables.cause_of(error) }
    }
}

fn listed_of(object: &ObjectMeta) -> Listed {
    let name = object.location.filename().unwrap_or_default().into();
    Listed { name, bytes: object.size, written: Time::of(object.last_modified) }
}
