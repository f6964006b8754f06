// Like lookup.c, with Go's own resolver. It prints `-` for a type that Go has no function for.
package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
)

func lookup(kind int, name string) ([]string, error) {
	if net.ParseIP(name) != nil {
		return net.LookupAddr(name)
	}
	switch kind {
	case 0, 1, 28:
		found, err := net.DefaultResolver.LookupIP(context.Background(), map[int]string{0: "ip", 1: "ip4", 28: "ip6"}[kind], name)
		return texts(found, net.IP.String), err
	case 2:
		found, err := net.LookupNS(name)
		return texts(found, func(ns *net.NS) string { return ns.Host }), err
	case 5:
		found, err := net.LookupCNAME(name)
		return []string{found}, err
	case 15:
		found, err := net.LookupMX(name)
		return texts(found, func(mx *net.MX) string { return fmt.Sprint(mx.Pref, " ", mx.Host) }), err
	case 16:
		return net.LookupTXT(name)
	case 33:
		_, found, err := net.LookupSRV("", "", name)
		return texts(found, func(srv *net.SRV) string { return fmt.Sprint(srv.Priority, srv.Weight, srv.Port, " ", srv.Target) }), err
	}
	return []string{"-"}, nil
}

func texts[T any](records []T, text func(T) string) (all []string) {
	for _, record := range records {
		all = append(all, text(record))
	}
	return all
}

func main() {
	for {
		var kind int
		var name string
		if _, err := fmt.Scan(&kind, &name); err != nil {
			return
		}
		var failure *net.DNSError
		if found, err := lookup(kind, name); err == nil {
			fmt.Println(strings.Join(found, ","))
		} else if errors.As(err, &failure) && failure.IsNotFound {
			fmt.Println("none")
		} else {
			fmt.Println("error")
		}
	}
}
