// Txns of the etcd API with many keys.

package main

import (
	"context"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
)

// The numbers of the fields in etcd's messages.
const (
	txnSuccessField = 2
	opRangeField    = 1
	opPutField      = 2
	keyField        = 1
	valueField      = 2
)

var txnDriver = driver{senders: 64, keysPerSend: 100, connect: connectTxns}

type txnSender struct {
	*grpc.ClientConn
	ctx context.Context
}

// connectTxns connects to the leader, which saves both servers a hop.
func connectTxns(t *trial) (sender, error) {
	const bufferBytes, windowBytes = 1 << 18, 1 << 24
	leader, err := t.leader()
	if err != nil {
		return nil, err
	}
	conn, err := grpc.NewClient("passthrough:///"+t.cluster.nodes[leader].address(),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy(),
		grpc.WithInitialWindowSize(windowBytes), grpc.WithInitialConnWindowSize(windowBytes),
		grpc.WithReadBufferSize(bufferBytes), grpc.WithWriteBufferSize(bufferBytes))
	if err != nil {
		return nil, err
	}
	conn.Connect()
	return txnSender{conn, t.ctx}, nil
}

func (s txnSender) send(verb string, keys []string) error {
	request := make([]byte, 0, len(keys)*(smallBytes+32))
	var fields, op []byte
	for _, key := range keys {
		fields = appendField(fields[:0], keyField, []byte(key))
		if verb == "get" {
			op = appendField(op[:0], opRangeField, fields)
		} else {
			fields = appendField(fields, valueField, randomValue())
			op = appendField(op[:0], opPutField, fields)
		}
		request = appendField(request, txnSuccessField, op)
	}
	var answerBytes int
	err := s.Invoke(s.ctx, "/etcdserverpb.KV/Txn", request, &answerBytes, grpc.ForceCodecV2(lengthCodec{}))
	if err == nil && verb == "get" && answerBytes < len(keys)*(len(keys[0])+smallBytes) {
		return fmt.Errorf("an answer of %d bytes cannot have %d values", answerBytes, len(keys))
	}
	return err
}

func appendField(message []byte, number protowire.Number, content []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(message, number, protowire.BytesType), content)
}

// lengthCodec sends encoded requests, and returns only the length of an answer.
type lengthCodec struct{}

func (lengthCodec) Name() string {
	return "proto"
}

func (lengthCodec) Marshal(request any) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(request.([]byte))}, nil
}

func (lengthCodec) Unmarshal(answer mem.BufferSlice, length any) error {
	*length.(*int) = answer.Len()
	return nil
}
