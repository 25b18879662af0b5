// Package vpc lets flannel compile without Tencent Cloud's VPC client, which only its tencent-vpc backend uses. flannel
// has no build tag that omits the backend. This package declares the names that the backend uses, and fails each call.
package vpc

import "errors"

var errOmitted = errors.New("this build of flannel does not support the tencent-vpc backend")

type (
	Client struct{}
	Filter struct {
		Name   *string
		Values []*string
	}
	Route struct {
		DestinationCidrBlock, GatewayId, GatewayType, RouteType, RouteId *string
		Enabled                                                          *bool
	}
	Table struct {
		RouteTableId *string
		RouteSet     []*Route
	}
	Request struct {
		RouteTableId *string
		Filters      []*Filter
		Routes       []*Route
	}
	Reply struct {
		Response struct{ RouteTableSet []*Table }
	}
)

func NewClientWithSecretId(_, _, _ string) (*Client, error) { return nil, errOmitted }

func NewDescribeRouteTablesRequest() *Request { return &Request{} }
func NewCreateRoutesRequest() *Request        { return &Request{} }
func NewDeleteRoutesRequest() *Request        { return &Request{} }

func (*Client) DescribeRouteTables(*Request) (*Reply, error) { return nil, errOmitted }
func (*Client) CreateRoutes(*Request) (*Reply, error)        { return nil, errOmitted }
func (*Client) DeleteRoutes(*Request) (*Reply, error)        { return nil, errOmitted }
