// Package wire reads and writes protobuf messages as bytes, with field numbers from the .proto files.
//
// It registers no descriptor, so a program can also link etcd's client and its own stubs of kv.proto.
package wire

//go:generate go -C ../.. run ./internal/generate

import (
	"encoding/binary"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
)

// A Field is the number of a field.
type Field = protowire.Number

// A Message is an encoded message. Its Add methods work like append.
type Message []byte

// A Value is the content of a varint field, or of a length-delimited one.
type Value struct {
	Uint  uint64
	Bytes Message
}

// AddUint adds a varint, also if it is 0.
func (m Message) AddUint(field Field, value uint64) Message {
	return protowire.AppendVarint(protowire.AppendTag(m, field, protowire.VarintType), value)
}

// AddUintIf adds an optional varint.
func (m Message) AddUintIf(isSet bool, field Field, value uint64) Message {
	if !isSet {
		return m
	}
	return m.AddUint(field, value)
}

// AddBool adds a bool, unless it is false.
func (m Message) AddBool(field Field, value bool) Message { return m.AddUintIf(value, field, 1) }

// AddBytes adds bytes or an encoded message.
func (m Message) AddBytes(field Field, value []byte) Message {
	return protowire.AppendBytes(protowire.AppendTag(m, field, protowire.BytesType), value)
}

// AddText adds the bytes of a string.
func (m Message) AddText(field Field, value string) Message {
	return protowire.AppendString(protowire.AppendTag(m, field, protowire.BytesType), value)
}

// AddNested adds a message with the fields that add appends, without a buffer of its own.
func (m Message) AddNested(field Field, add func(Message) Message) Message {
	m = protowire.AppendTag(m, field, protowire.BytesType)
	start := len(m)
	m = add(m)
	var length [binary.MaxVarintLen64]byte
	return slices.Insert(m, start, protowire.AppendVarint(length[:0], uint64(len(m)-start))...)
}

// next decodes the first field, and returns its size. That is negative if the field is malformed.
func (m Message) next() (field Field, value Value, size int) {
	field, kind, tagSize := protowire.ConsumeTag(m)
	switch {
	case tagSize < 0:
		return 0, value, tagSize
	case kind == protowire.VarintType:
		value.Uint, size = protowire.ConsumeVarint(m[tagSize:])
	case kind == protowire.BytesType:
		value.Bytes, size = protowire.ConsumeBytes(m[tagSize:])
	default:
		size = protowire.ConsumeFieldValue(field, kind, m[tagSize:])
	}
	if size < 0 {
		return 0, value, size
	}
	return field, value, tagSize + size
}

// IsValid reports whether the message consists of whole fields. It does not look into nested messages.
func (m Message) IsValid() bool {
	for len(m) > 0 {
		_, _, size := m.next()
		if size < 0 {
			return false
		}
		m = m[size:]
	}
	return true
}

// Fields iterates over the fields, up to the first malformed one.
func (m Message) Fields(yield func(Field, Value) bool) {
	for len(m) > 0 {
		field, value, size := m.next()
		if size < 0 || !yield(field, value) {
			return
		}
		m = m[size:]
	}
}

func (m Message) find(wanted Field) Value {
	for field, value := range m.Fields {
		if field == wanted {
			return value
		}
	}
	return Value{}
}

// Uint returns a varint, or 0 if it is absent.
func (m Message) Uint(field Field) uint64 { return m.find(field).Uint }

// Bool returns a bool, or false if it is absent.
func (m Message) Bool(field Field) bool { return m.Uint(field) != 0 }

// Bytes returns bytes or a nested message without a copy. It returns nil only if the field is absent.
func (m Message) Bytes(field Field) Message { return m.find(field).Bytes }

// Repeated returns the messages of a repeated field.
func (m Message) Repeated(wanted Field) []Message {
	var all []Message
	for field, value := range m.Fields {
		if field == wanted {
			all = append(all, value.Bytes)
		}
	}
	return all
}
