package inbox

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	amqp "github.com/rabbitmq/amqp091-go"
)

// No error in this file quotes a URL, because any part of a malformed one may belong to the password.
var (
	errPort     = errors.New("a port must be a number from 1 to 65535, and special characters in the password must be percent-encoded")
	errEncoding = errors.New("it is malformed: percent-encode special characters, such as % as %25")

	// The parts are the scheme, the credentials, the hosts, the path and the query.
	urlParts     = regexp.MustCompile(`^([\w+:]+)://([^/?]*@)?([^/?]*)([^?]*)\??(.*)$`)
	hostAndPort  = regexp.MustCompile(`^(\[.*\]|[^:]*):?(.*)$`)
	urlSeparator = regexp.MustCompile(`,\s*(amqps?://)`)
)

// pgx sends the parameters that it does not know to the server, which refuses those that are meant for libpq.
var (
	// These affect the target or the security of a connection, except with the listed values.
	libpqDemands = map[string][]string{
		"gssencmode": {"disable", "prefer"}, "load_balance_hosts": {"disable"},
		"ssl_min_protocol_version": {"TLSv1.2"}, "ssl_max_protocol_version": nil,
		"hostaddr": nil, "requirepeer": nil, "requiressl": nil, "sslcrl": nil, "sslcrldir": nil,
	}
	libpqHints = []string{
		"keepalives", "keepalives_idle", "keepalives_interval", "keepalives_count", "fallback_application_name", "sslcompression",
	}
)

// parseDatabaseURL accepts a URL, or libpq's list of keywords and values.
func parseDatabaseURL(text string, logger *slog.Logger) (config *pgx.ConnConfig, err error) {
	if parts := urlParts.FindStringSubmatch(strings.ReplaceAll(text, "#", "%23")); parts != nil {
		if text, err = rewriteForPgx(parts, logger); err != nil {
			return nil, err
		}
	}
	if config, err = pgx.ParseConfig(text); err != nil {
		if refusal, ok := errors.AsType[*pgconn.ParseConfigError](err); ok {
			refusal.ConnString = ""
		}
		return nil, errors.New(strings.TrimPrefix(err.Error(), "cannot parse ``: "))
	}
	for name, value := range config.RuntimeParams {
		harmless, isDemand := libpqDemands[name]
		if isDemand && !slices.Contains(harmless, value) {
			return nil, fmt.Errorf("pgx does not support this setting of %s", name)
		}
		if isDemand || slices.Contains(libpqHints, name) {
			delete(config.RuntimeParams, name)
		}
	}
	return config, nil
}

// rewriteForPgx moves the hosts to the query, because net/url refuses a socket's directory and some lists of hosts.
func rewriteForPgx(parts []string, logger *slog.Logger) (string, error) {
	scheme, credentials, addresses, path := parts[1], parts[2], parts[3], parts[4]
	if scheme != "postgres" && scheme != "postgresql" {
		return "", errors.New("it must begin with postgres:// or postgresql://")
	}
	query, err := url.ParseQuery(strings.ReplaceAll(parts[5], ";", "%3B"))
	parsed, malformed := url.Parse("postgres://" + credentials + path)
	if err != nil || malformed != nil {
		return "", errEncoding
	}
	for name, values := range query {
		query.Set(name, values[len(values)-1])
	}
	var hosts, ports []string
	for address := range strings.SplitSeq(addresses, ",") {
		host, port, err := splitAddress(address)
		if err != nil {
			return "", err
		}
		hosts, ports = append(hosts, host), append(ports, port)
	}
	if cmp.Or(hosts...) != "" && !query.Has("host") {
		query.Set("host", strings.Join(hosts, ","))
	}
	if cmp.Or(ports...) != "" && !query.Has("port") {
		fallback, last := "5432", len(ports)-1
		// Existing configurations can depend on pgx's reading of db1,db2:6432.
		if last > 0 && cmp.Or(ports[:last]...) == "" && ports[last] != fallback {
			fallback = ports[last]
			logger.Warn("the only port in DatabaseURL applies to all its hosts, which psql reads differently: give each host a port")
		}
		for i := range ports {
			ports[i] = cmp.Or(ports[i], fallback)
		}
		query.Set("port", strings.Join(ports, ","))
	}
	// pgx reads a plus sign literally and ends the credentials at the first @, so both are percent-encoded.
	if parsed.User != nil {
		credentials = parsed.User.String() + "@"
	}
	return "postgres://" + credentials + path + "?" + strings.ReplaceAll(query.Encode(), "+", "%20"), nil
}

// splitAddress returns an empty string for a missing host or port.
func splitAddress(address string) (host, port string, err error) {
	parts := hostAndPort.FindStringSubmatch(address)
	if parts == nil {
		return "", "", errEncoding
	}
	if number, err := strconv.ParseUint(cmp.Or(parts[2], "1"), 10, 16); err != nil || number == 0 {
		return "", "", errPort
	}
	if host, err = url.PathUnescape(strings.Trim(parts[1], "[]")); err != nil {
		return "", "", errEncoding
	}
	return host, parts[2], nil
}

// splitAMQPURLs returns the URLs of a list, after checking each.
func splitAMQPURLs(list string) ([]string, error) {
	urls := strings.Split(urlSeparator.ReplaceAllString(strings.TrimSpace(list), "\n$1"), "\n")
	for _, text := range urls {
		if err := checkAMQPURL(text); err != nil {
			return nil, err
		}
	}
	return urls, nil
}

func checkAMQPURL(text string) error {
	parts := urlParts.FindStringSubmatch(text)
	if parts == nil || !slices.Contains([]string{"amqp", "amqps"}, strings.ToLower(parts[1])) {
		return errors.New("it must begin with amqp:// or amqps://")
	}
	if strings.Contains(parts[3], ",") {
		return errors.New("a URL has only one host: separate complete URLs with commas")
	}
	if _, _, err := splitAddress(parts[3]); err != nil {
		return err
	}
	query, err := url.ParseQuery(parts[5])
	if _, malformed := url.Parse(text); err != nil || malformed != nil || strings.Contains(parts[2], "#") {
		return errEncoding
	}
	for _, name := range []string{"heartbeat", "connection_timeout", "channel_max"} {
		if _, err := strconv.ParseUint(query.Get(name), 10, 31); query.Has(name) && err != nil {
			return fmt.Errorf("%s must be a whole number", name)
		}
	}
	_, err = amqp.ParseURI(text)
	return err
}
