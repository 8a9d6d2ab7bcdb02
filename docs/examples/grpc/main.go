// Lists the newest jobs over gRPC. usage: go run . HOST:PORT IDENTITY_DIRECTORY
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	hodeiv1 "example.com/client/hodei/v1"
)

func main() {
	server, identity := os.Args[1], os.Args[2]
	ca, err := os.ReadFile(filepath.Join(identity, "ca.pem"))
	if err != nil {
		log.Fatal(err)
	}
	own, err := tls.LoadX509KeyPair(filepath.Join(identity, "cert.pem"), filepath.Join(identity, "key.pem"))
	if err != nil {
		log.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	config := &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{own}}
	conn, err := grpc.NewClient(server, grpc.WithTransportCredentials(credentials.NewTLS(config)))
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	answer, err := hodeiv1.NewJobExecutionServiceClient(conn).ListJobs(ctx, &hodeiv1.ListJobsRequest{Limit: 10})
	if err != nil {
		for _, detail := range status.Convert(err).Details() {
			if detail, ok := detail.(*hodeiv1.ErrorDetail); ok {
				log.Printf("code %q, certainly not done: %v", detail.Code, detail.NotDone)
			}
		}
		log.Fatal(err)
	}
	for _, job := range answer.Jobs {
		fmt.Println(job.Id, job.State)
	}
}
