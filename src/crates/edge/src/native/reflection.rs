//! Server reflection, v1 and v1alpha, so that tools work without the .proto files.
//!
//! The two versions differ only in the package name. The same code serves both, with the messages of v1.
//!
//! Invariants:
//! - A returned file is followed by all its direct and indirect imports.
//! - Services that the edge does not offer are not listed.

use std::collections::BTreeMap;

use bytes::Bytes;
use distribkv_client::wire::{self, reflection as v1};
use distribkv_env::{Env, Instant};
use prost::Message as _;
use prost_types::{DescriptorProto, FileDescriptorProto};

use super::{Scope, Service, encode};
use crate::call::{Messages, Reply};
use crate::grpc::method::{SERVICES, Services};
use crate::grpc::status::quoted;
use crate::grpc::{Code, Status, guard};
use crate::keyspace::Store;
use v1::server_reflection_request::MessageRequest;
use v1::server_reflection_response::MessageResponse;

/// A `FileDescriptorSet` with its files in encoded form.
#[derive(Clone, PartialEq, prost::Message)]
struct EncodedFiles {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    files: Vec<Bytes>,
}

/// An encoded file, and the names of its imports.
struct File {
    encoded: Bytes,
    imports: Vec<String>,
}

/// All .proto files and their symbols.
pub(crate) struct Reflection {
    services: Services,
    files: BTreeMap<String, File>,
    /// The file of every message, enum, service and method, by full name.
    symbols: BTreeMap<String, String>,
}

impl Reflection {
    pub(crate) fn new(services: Services) -> Self {
        let mut reflection = Self { services, files: BTreeMap::new(), symbols: BTreeMap::new() };
        let set = EncodedFiles::decode(wire::DESCRIPTORS).expect("the build script encoded it");
        for encoded in set.files {
            let file = FileDescriptorProto::decode(encoded.clone()).expect("the build script encoded it");
            reflection.add(&file, encoded);
        }
        reflection
    }

    fn add(&mut self, file: &FileDescriptorProto, encoded: Bytes) {
        let name = file.name().to_owned();
        for message in &file.message_type {
            self.add_message(&name, file.package(), message);
        }
        for kind in &file.enum_type {
            self.symbols.insert(format!("{}.{}", file.package(), kind.name()), name.clone());
        }
        for service in &file.service {
            let full = format!("{}.{}", file.package(), service.name());
            for method in &service.method {
                self.symbols.insert(format!("{full}.{}", method.name()), name.clone());
            }
            self.symbols.insert(full, name.clone());
        }
        self.files.insert(name, File { encoded, imports: file.dependency.clone() });
    }

    fn add_message(&mut self, file: &str, scope: &str, message: &DescriptorProto) {
        let full = format!("{scope}.{}", message.name());
        for nested in &message.nested_type {
            self.add_message(file, &full, nested);
        }
        for kind in &message.enum_type {
            self.symbols.insert(format!("{full}.{}", kind.name()), file.to_owned());
        }
        self.symbols.insert(full, file.to_owned());
    }

    fn answer(&self, request: v1::ServerReflectionRequest) -> v1::ServerReflectionResponse {
        let response = match &request.message_request {
            Some(MessageRequest::FileByFilename(name)) => self.file(name),
            Some(MessageRequest::FileContainingSymbol(symbol)) => match self.symbols.get(symbol) {
                Some(name) => self.file(name),
                None => not_found(format!("unknown symbol {}", quoted(symbol))),
            },
            Some(MessageRequest::FileContainingExtension(extension)) => {
                not_found(format!("{} has no extensions", quoted(&extension.containing_type)))
            }
            Some(MessageRequest::AllExtensionNumbersOfType(name)) => self.no_extensions(name),
            Some(MessageRequest::ListServices(_)) => self.list(),
            None => error(Code::InvalidArgument, "an empty request".to_owned()),
        };
        v1::ServerReflectionResponse {
            valid_host: request.host.clone(),
            original_request: Some(request),
            message_response: Some(response),
        }
    }

    fn file(&self, name: &str) -> MessageResponse {
        let mut names = vec![name];
        let mut encoded = Vec::new();
        let mut at = 0;
        while let Some(name) = names.get(at) {
            let Some(file) = self.files.get(*name) else {
                return not_found(format!("unknown file {}", quoted(name)));
            };
            encoded.push(file.encoded.clone());
            let imports = file.imports.iter().map(String::as_str);
            let new_names: Vec<_> = imports.filter(|import| !names.contains(import)).collect();
            names.extend(new_names);
            at += 1;
        }
        MessageResponse::FileDescriptorResponse(v1::FileDescriptorResponse { file_descriptor_proto: encoded })
    }

    fn no_extensions(&self, name: &str) -> MessageResponse {
        if !self.symbols.contains_key(name) {
            return not_found(format!("unknown type {}", quoted(name)));
        }
        let response =
            v1::ExtensionNumberResponse { base_type_name: name.to_owned(), extension_number: vec![] };
        MessageResponse::AllExtensionNumbersResponse(response)
    }

    fn list(&self) -> MessageResponse {
        let names = SERVICES.into_iter().filter(|name| self.services.has(name));
        let service = names.map(|name| v1::ServiceResponse { name: name.to_owned() }).collect();
        MessageResponse::ListServicesResponse(v1::ListServiceResponse { service })
    }
}

fn not_found(text: String) -> MessageResponse {
    error(Code::NotFound, text)
}

fn error(code: Code, error_message: String) -> MessageResponse {
    MessageResponse::ErrorResponse(v1::ErrorResponse { error_code: code as i32, error_message })
}

/// `ServerReflectionInfo`: one answer for each request, in order.
pub(crate) async fn serve<E: Env, S: Store>(
    scope: &Scope<E, S>,
    service: &Service,
    mut messages: Messages,
    reply: Reply,
    deadline: Option<Instant>,
) {
    let Ok(mut answers) = reply.start(scope, deadline) else { return };
    let answering = async {
        loop {
            // Without a client's deadline, the default limits the wait for each request.
            let due = Some(scope.deadline(deadline));
            let next = guard(scope.env(), due, |context| answers.poll_gone(context), messages.next()).await;
            let Some(message) = next.flatten()? else { return Ok(()) };
            let (request, reserved) = message.decode()?;
            let frame = encode(scope, &service.reflection.answer(request))?;
            let _unread =
                reserved.budget().try_reserve_unread(frame.len()).ok_or_else(Status::no_room_for_answer)?;
            answers.send(frame).await?;
        }
    };
    let outcome = answering.await;
    answers.end(outcome);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(services: Services, request: MessageRequest) -> MessageResponse {
        let request = v1::ServerReflectionRequest { host: String::new(), message_request: Some(request) };
        Reflection::new(services).answer(request).message_response.expect("every request is answered")
    }

    #[test]
    fn services_and_files() {
        let MessageResponse::ListServicesResponse(list) =
            ask(Services::HealthAlone, MessageRequest::ListServices(String::new()))
        else {
            panic!("the answer must be a list");
        };
        assert_eq!(list.service.len(), 3);
        for symbol in ["distribkv.v1.KV", "distribkv.v1.KV.Get", "distribkv.v1.Condition.Comparison"] {
            let answer = ask(Services::All, MessageRequest::FileContainingSymbol(symbol.to_owned()));
            let MessageResponse::FileDescriptorResponse(files) = answer else {
                panic!("{symbol}: {answer:?}")
            };
            let file = FileDescriptorProto::decode(files.file_descriptor_proto[0].clone());
            assert_eq!(file.expect("a valid file descriptor").name(), "distribkv/v1/kv.proto");
        }
    }

    #[test]
    fn unknown_names_are_not_found() {
        let unknown = [
            MessageRequest::FileByFilename("x.proto".to_owned()),
            MessageRequest::FileContainingSymbol("distribkv.v1.Nothing".to_owned()),
            MessageRequest::AllExtensionNumbersOfType("distribkv.v1.Nothing".to_owned()),
            MessageRequest::FileContainingExtension(v1::ExtensionRequest::default()),
        ];
        for request in unknown {
            let answer = ask(Services::All, request);
            assert!(
                matches!(&answer, MessageResponse::ErrorResponse(error) if error.error_code == 5),
                "{answer:?}"
            );
        }
        let known = MessageRequest::AllExtensionNumbersOfType("distribkv.v1.KeyValue".to_owned());
        assert!(matches!(ask(Services::All, known), MessageResponse::AllExtensionNumbersResponse(_)));
    }
}
