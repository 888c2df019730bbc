// Command collector runs the OpenTelemetry Collector's OTLP/HTTP receiver at the address in its argument.
// It prints each request that the receiver accepts as one line of Base64-encoded Protobuf.
package main

import (
	"context"
	"encoding/base64"
	"fmt"
	"log"
	"os"

	"go.opentelemetry.io/collector/component/componenttest"
	"go.opentelemetry.io/collector/confmap"
	"go.opentelemetry.io/collector/consumer"
	"go.opentelemetry.io/collector/pdata/ptrace"
	"go.opentelemetry.io/collector/receiver/otlpreceiver"
	"go.opentelemetry.io/collector/receiver/receivertest"
)

func main() {
	factory := otlpreceiver.NewFactory()
	config := factory.CreateDefaultConfig()
	check(confmap.NewFromStringMap(map[string]any{"protocols::http::endpoint": os.Args[1]}).Unmarshal(config))
	printer, err := consumer.NewTraces(printTraces)
	check(err)
	receiver, err := factory.CreateTraces(context.Background(), receivertest.NewNopSettings(factory.Type()), config, printer)
	check(err)
	check(receiver.Start(context.Background(), componenttest.NewNopHost()))
	fmt.Println("ready")
	select {}
}

func printTraces(_ context.Context, traces ptrace.Traces) error {
	encoded, err := new(ptrace.ProtoMarshaler).MarshalTraces(traces)
	fmt.Println(base64.StdEncoding.EncodeToString(encoded))
	return err
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
